# Two PostgreSQL servers into a standalone StatefulSet, with every feature enabled.
image: { repository: registry.example/untorn, tag: 0.1.0 }
imagePullSecrets: [{ name: registry }]
config:
  memory_budget: 256MiB
  source:
    kind: postgres
    gid_pattern: '^(?<txn>.+)$'
    servers:
      - name: shard-a
        url: postgres://replicator@shard-a.example:5432/app?sslmode=verify-full
        publication: untorn
        slot: untorn_a
        passwordSecret: { name: shard-a, key: password }
        caSecret: { name: shard-a, key: ca.crt }
      - name: shard.B
        url: postgres://replicator@shard-b.example:6432/app?sslmode=verify-full
        publication: untorn
        slot: untorn_b
        passwordSecret: { name: shard-b, key: password }
  replica: { tablet_count: 5, release: atomic }
  log: { kind: sqlite }
  tracing: { filter: "info,untorn::source=debug" }
applier:
  persistence: { size: 100Gi, storageClass: fast }
  podAnnotations: { example/owner: replication }
  podLabels: { example/team: data }
  nodeSelector: { kubernetes.io/arch: amd64 }
  tolerations: [{ key: dedicated, operator: Exists, effect: NoSchedule }]
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: [{ matchExpressions: [{ key: zone, operator: In, values: [a] }] }]
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: zone
      whenUnsatisfiable: ScheduleAnyway
      labelSelector: { matchLabels: { app.kubernetes.io/name: untorn } }
  priorityClassName: high
  env:
    - name: UNTORN__TRACING__FILTER
      value: info
metrics:
  monitor: { enabled: true, interval: 5s, labels: { release: prometheus } }
  rules:
    enabled: true
    disabled: [UntornCertificateExpiring]
    labels: { release: prometheus }
    runbook: https://docs.example/untorn/runbook.md
  dashboards: { enabled: true, annotations: { grafana_folder: untorn } }
networkPolicy:
  metricsFrom: [{ namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } } }]
  sourceTo: [{ ipBlock: { cidr: 10.0.0.0/8 } }]
