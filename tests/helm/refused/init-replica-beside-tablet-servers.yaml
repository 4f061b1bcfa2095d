# refused: init.replica: is the replica
shape: tablets
tabletServers: { insecure: true }
init:
  sources: [{ name: a, urlSecret: { name: admin-a, key: url } }]
  replica: { name: b, urlSecret: { name: admin-b, key: url } }
