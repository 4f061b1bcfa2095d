# refused: url has no user, or specifies its host or port as a parameter
config:
  source:
    kind: postgres
    tablets:
      - { name: a, url: "postgres://u@/app?host=a.example", publication: p, slot: s, passwordSecret: { name: a, key: k } }
