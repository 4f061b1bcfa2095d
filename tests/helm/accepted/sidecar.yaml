# The objects that this chart renders when the pods belong to another chart.
shape: sidecar
probes: { readiness: live }
config:
  replica:
    kind: grpc
    tablets: [{ name: r0, url: "http://127.0.0.1:7300" }]
metrics:
  monitor: { enabled: true }
  rules: { enabled: true }
  dashboards: { enabled: true }
