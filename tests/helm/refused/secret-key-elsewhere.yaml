# refused: config.source.tablets[0].passwordSecret: name must be
config: { source: { kind: postgres, tablets: [{ name: a, url: "postgres://u@a.example/app?sslmode=verify-full", publication: p, slot: s, passwordSecret: { name: a, key: ../../k } }] } }
