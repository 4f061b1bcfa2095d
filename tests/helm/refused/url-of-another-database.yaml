# refused: url is not a PostgreSQL URL
config: { source: { kind: postgres, servers: [{ name: a, url: "mysql://u:hunter2@a.example/app", publication: p, slot: s, passwordSecret: { name: a, key: k } }] } }
