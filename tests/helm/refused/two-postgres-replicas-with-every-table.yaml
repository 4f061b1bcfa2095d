# refused: a and b have no tables list; at most one server may omit it
config:
  replica:
    kind: postgres
    tablets:
      - { name: a, url: "postgres://u@a.example/app?sslmode=verify-full", passwordSecret: { name: a, key: k } }
      - { name: b, url: "postgres://u@b.example/app?sslmode=verify-full", passwordSecret: { name: b, key: k } }
      - { name: c, url: "postgres://u@c.example/app?sslmode=verify-full", passwordSecret: { name: c, key: k }, tables: [s.c] }
