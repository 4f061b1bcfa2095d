# refused: url contains a password
config: { source: { kind: postgres, servers: [{ name: a, url: "postgres://u:hun@hunter2@a.example/app?sslmode=verify-full", publication: p, slot: s, passwordSecret: { name: a, key: k } }] } }
