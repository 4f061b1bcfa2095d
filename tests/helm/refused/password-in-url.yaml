# refused: config.source.tablets[0] (a): url contains a password
config:
  source:
    kind: postgres
    tablets:
      - { name: a, url: "postgres://u:hunter2@a.example/app", publication: p, slot: s, passwordSecret: { name: a, key: k } }
