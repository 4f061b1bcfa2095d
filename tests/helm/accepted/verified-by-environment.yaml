# TLS settings in the environment apply to every server.
extraEnv: [{ name: PGSSLMODE, value: verify-full }]
config:
  source:
    kind: postgres
    servers: [{ name: a, url: "postgres://u@a.example/app", publication: p, slot: s, passwordSecret: { name: a, key: k } }]
