# refused: init.sources: replaces config.source.servers
init:
  sources: [{ name: a, urlSecret: { name: admin-a, key: url } }]
config:
  source:
    kind: postgres
    servers: [{ name: b, url: "postgres://u@localhost/d", publication: p, slot: s, passwordSecret: { name: b, key: password } }]
