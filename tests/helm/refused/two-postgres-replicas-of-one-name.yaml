# refused: duplicate server name: a, a
config:
  replica:
    kind: postgres
    tablets:
      - { name: a, url: "postgres://u@a.example/app?sslmode=verify-full", passwordSecret: { name: a, key: k } }
      - { name: a, url: "postgres://u@b.example/app?sslmode=verify-full", passwordSecret: { name: b, key: k }, tables: [s.c] }
