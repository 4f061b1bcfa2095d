# refused: init.union: requires init.schemaPerSource
init:
  sources: [{ name: a, urlSecret: { name: admin-a, key: url } }]
  replica: { name: b, urlSecret: { name: admin-b, key: url } }
  union: everyone
