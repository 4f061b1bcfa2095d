# A CDC service into separate tablet servers.
shape: tablets
fullnameOverride: replica
config:
  source:
    kind: cdc
    tablets:
      - { name: a, url: "http://source-0.source:7300", insecure: true }
      - { name: b, url: "http://source-1.source:7300", tablet: other, insecure: true }
tabletServers: { replicas: 4, insecure: true, wal_retention: 2GiB }
probes: { readiness: live }
metrics:
  port: 9900
  monitor: { enabled: true }
