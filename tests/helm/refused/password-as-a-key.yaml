# refused: passwordSecret: name must be the name of a Secret
config: { source: { kind: postgres, servers: [{ name: a, url: "postgres://u@a.example/app?sslmode=verify-full", publication: p, slot: s, passwordSecret: { name: a, key: "hunter2!" } }] } }
