init:
  sources:
    - { name: billing, urlSecret: { name: admin-a, key: url } }
    - { name: shop, urlSecret: { name: admin-b, key: url } }
    - { name: shop, urlSecret: { name: admin-c, key: url } }
  replica: { name: reports, urlSecret: { name: admin-d, key: url } }
  schemaPerSource: true
  union: everyone
  excludeColumns: [users.password, "*.*_token"]
  sourceColumn: true
