# Every kind of connection setting that untorn accepts.
dropSlotsOnUninstall: false
config:
  source:
    kind: postgres
    servers:
      - { name: full, url: "postgresql://u@a.example/app?application_name=x&sslmode=verify-full", publication: p, slot: s, passwordSecret: { name: a, key: k } }
      - { name: ca, url: "postgres://u@b.example/app?sslmode=verify-ca", publication: p, slot: s, passwordSecret: { name: a, key: k }, caSecret: { name: a, key: ca } }
      - { name: require, url: "postgres://u@c.example/app?sslmode=require", publication: p, slot: s, passwordSecret: { name: a, key: k }, caSecret: { name: a, key: ca } }
      - { name: plain, url: "postgres://u@d.example/app", publication: p, slot: s, passwordSecret: { name: a, key: k }, insecure: true }
      - { name: here, url: "postgres://u@localhost,127.0.0.2:6432,[::1]:5433/app", publication: p, slot: s, passwordSecret: { name: a, key: k } }
      - { name: socket, url: "postgres://u@%2Frun%2Fpostgresql/app", publication: p, slot: s, passwordSecret: { name: a, key: k } }
