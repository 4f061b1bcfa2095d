# refused: config.replica.tablets[0] (a): url contains a password
config:
  replica:
    kind: postgres
    tablets: [{ name: a, url: "postgres://u:hunter2@a.example/app", passwordSecret: { name: a, key: k } }]
