# This example uses untorn's tablet server as the database. Replace it with yours in
# templates/replica.yaml.
image: untorn:0.6.0
storage: 50Gi

# The values for the untorn chart, whose templates add the container, its volumes and its volume
# claim to this chart's pods.
untorn:
  shape: sidecar
  probes: { readiness: live }
  init:
    sources:
      - { name: shard-a, urlSecret: { name: shard-a, key: url } }
      - { name: shard-b, urlSecret: { name: shard-b, key: url } }
    # If your database is PostgreSQL, name it here instead of in `config.replica`. Its URL has the
    # name of a Service that selects the pod.
    # replica: { name: reports, urlSecret: { name: reports, key: url } }
  config:
    replica:
      kind: grpc
      # The tablet server is in the same pod, so it is reached over loopback.
      tablets: [{ name: r0, url: "http://127.0.0.1:7300" }]
  metrics:
    monitor: { enabled: true }
    rules: { enabled: true }
    dashboards: { enabled: true }
