shape: tablets
tabletServers: { insecure: true }
init:
  sources: [{ name: a, urlSecret: { name: admin-a, key: url } }]
config:
  log:
    kind: postgres
    url: postgres://untorn@log.example/log?sslmode=verify-full
    passwordSecret: { name: log, key: password }
console: { enabled: true }
