# refused: the applier mounts Secret admin-a
init:
  sources: [{ name: a, urlSecret: { name: admin-a, key: url } }]
  caSecret: { name: admin-a, key: ca.crt }
