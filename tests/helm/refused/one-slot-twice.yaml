# refused: config.source (b): slot s is also
config:
  source:
    kind: postgres
    servers:
      - { name: a, url: "postgres://u@localhost/a", publication: p, slot: s, passwordSecret: { name: a, key: p } }
      - { name: b, url: "postgres://u@localhost:5432/b", publication: p, slot: s, passwordSecret: { name: a, key: p } }
