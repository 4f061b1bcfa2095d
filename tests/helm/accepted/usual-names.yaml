# The top-level aliases. Empty ones, as copied from other charts' values, are ignored.
nameOverride: replication
resources: { limits: { memory: 4Gi } }
persistence: { enabled: true, size: 50Gi }
podAnnotations: { example/owner: replication }
podLabels: {}
nodeSelector: { kubernetes.io/arch: arm64 }
tolerations: [{ key: dedicated, operator: Exists, effect: NoSchedule }]
affinity: {}
extraEnv: [{ name: UNTORN__TRACING__FILTER, value: debug }]
serviceMonitor: { enabled: true, interval: 30s, labels: { release: prometheus } }
serviceAccount: { create: true, name: replicator, annotations: { example/owner: replication } }
