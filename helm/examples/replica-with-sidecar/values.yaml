# The database of this example is untorn's own tablet server; yours stands in its place, in templates/replica.yaml.
image: untorn:0.2.0
storage: 50Gi

# What the chart of untorn takes. Its templates add the container, its volumes and its claim to this chart's pods.
untorn:
  shape: sidecar
  probes: { readiness: live }
  config:
    source:
      kind: postgres
      servers:
        - name: shard-a
          url: postgres://replicator@shard-a.example:5432/app?sslmode=verify-full
          publication: untorn
          slot: untorn_a
          passwordSecret: { name: shard-a, key: password }
        - name: shard-b
          url: postgres://replicator@shard-b.example:5432/app?sslmode=verify-full
          publication: untorn
          slot: untorn_b
          passwordSecret: { name: shard-b, key: password }
    replica:
      kind: grpc
      # In the same pod, so it stays on loopback.
      tablets: [{ name: r0, url: "http://127.0.0.1:7300" }]
  metrics:
    monitor: { enabled: true }
    rules: { enabled: true }
    dashboards: { enabled: true }
