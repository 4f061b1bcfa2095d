# refused: config.source: servers and tablets are aliases
config:
  source:
    kind: postgres
    servers: [{ name: a, url: "postgres://u@a.example/app?sslmode=verify-full", publication: p, slot: s, passwordSecret: { name: a, key: k } }]
    tablets: [{ name: b, url: "postgres://u@b.example/app?sslmode=verify-full", publication: p, slot: s, passwordSecret: { name: a, key: k } }]
