shape: sidecar
probes: { readiness: live }
init:
  sources: [{ name: a, urlSecret: { name: admin-a, key: url } }]
  replica: { name: b, urlSecret: { name: admin-b, key: url } }
