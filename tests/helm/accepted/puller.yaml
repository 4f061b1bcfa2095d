# A release that only pulls, for a leader in another release.
shape: sidecar
probes: { readiness: live }
dropSlotsOnUninstall: false
config:
  leader: { url: "http://leader:7150", insecure: true }
  source:
    kind: postgres
    servers: [{ name: a, url: "postgres://u@localhost/d", publication: p, slot: a, passwordSecret: { name: s, key: p } }]
  replica: { kind: grpc, tablets: [{ name: r0, url: "http://127.0.0.1:7300" }] }
