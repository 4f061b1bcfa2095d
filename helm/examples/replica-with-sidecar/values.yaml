# This example uses untorn's tablet server as the database. Replace it with yours in
# templates/replica.yaml.
image: untorn:0.3.0
storage: 50Gi

# The values for the untorn chart, whose templates add the container, its volumes and its volume
# claim to this chart's pods.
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
      # The tablet server is in the same pod, so it is reached over loopback.
      tablets: [{ name: r0, url: "http://127.0.0.1:7300" }]
  metrics:
    monitor: { enabled: true }
    rules: { enabled: true }
    dashboards: { enabled: true }
