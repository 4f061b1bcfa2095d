# refused: at '/config/source/tablets/0/name'
config: { source: { kind: postgres, tablets: [{ name: .., url: "postgres://u@a.example/app", publication: p, slot: s, passwordSecret: { name: a, key: k } }] } }
