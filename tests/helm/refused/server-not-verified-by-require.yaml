# refused: the connection does not use verified TLS
config: { source: { kind: postgres, servers: [{ name: a, url: "postgres://u@a.example/app?sslmode=require", publication: p, slot: s, passwordSecret: { name: a, key: k } }] } }
