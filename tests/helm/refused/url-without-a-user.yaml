# refused: url has no user
config: { source: { kind: postgres, servers: [{ name: a, url: "postgres://a.example/app?sslmode=verify-full", publication: p, slot: s, passwordSecret: { name: a, key: k } }] } }
