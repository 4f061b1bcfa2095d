# refused: url contains a password
config:
  source:
    kind: postgres
    tablets:
      - { name: a, url: "postgres://u@a.example/app?password=hunter2", publication: p, slot: s, passwordSecret: { name: a, key: k } }
