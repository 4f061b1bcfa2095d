# refused: the connection does not use verified TLS
config: { source: { kind: postgres, servers: [{ name: a, url: "postgres://u@127.0.0.1,127.0.0.1.example/app", publication: p, slot: s, passwordSecret: { name: a, key: k } }] } }
