# The extension points, and keys that override the chart's.
shape: tablets
commonLabels: { example/team: data, app.kubernetes.io/component: ignored }
commonAnnotations: { example/owner: data }
service: { leader: true }
hooks: { podAnnotations: { example/mesh: "off" } }
tls:
  applier: { secretName: applier-tls, identity: applier.untorn }
  tablets: { secretName: tablets-tls, serverName: "*.r-untorn-tablet.n.svc" }
applier:
  podLabels: { example/client: untorn }
  podAnnotations: { example/mesh: "on" }
  extraVolumes: [{ name: scratch, emptyDir: {} }]
  extraVolumeMounts: [{ name: scratch, mountPath: /tmp }]
  initContainers: [{ name: first, image: "untorn:0.2.0", args: [version] }]
config:
  data_dir: /var/lib/untorn/other
  source:
    kind: postgres
    poll: [a]
    servers:
      - { name: a, url: "postgres://u@a.example/d?sslmode=verify-full", publication: p, slot: a, passwordSecret: { name: s, key: p } }
      - { name: b, url: "postgres://u@b.example/d?sslmode=verify-full", publication: p, slot: b, passwordSecret: { name: s, key: p } }
  local: { schema: mine, memory: 128MiB, max_versions: 2, max_transaction_duration: 1m30s }
  log: { kind: sqlite, path: /var/lib/untorn/log.sqlite }
  leader: { listen: "0.0.0.0:7150", insecure: true }
  tablet: { history: 1h, read_cache: 64MiB }
