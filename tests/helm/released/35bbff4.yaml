# The defaults of the chart released at 35bbff4, which `helm upgrade --reuse-values` retains.
shape: standalone
paused: false
nameOverride: ""
fullnameOverride: ""
commonLabels: {}
commonAnnotations: {}
sidecar:
  statefulSet: ""
image:
  repository: untorn
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []
init:
  sources: []
  replica: {}
  removedSources: []
  caSecret: {}
  insecure: false
  prefix: untorn
  schemaPerSource: false
  union: ""
  excludeColumns: []
  sourceColumn: false
  args: []
  ports: [5432]
serviceAccount:
  create: false
  name: ""
  annotations: {}
config:
  memory_budget: 512MiB
  source: {}
  replica:
    release: ordered
  log:
    kind: sled
  tracing:
    format: json
    filter: info,fjall=warn,lsm_tree=warn,tokio_postgres=warn
dropSlotsOnUninstall: true
removedSources: []
hooks:
  podLabels: {}
  podAnnotations: {}
  resources: {}
applier:
  replicas: 1
  persistence:
    size: 20Gi
    storageClass: ""
  resources:
    requests: { cpu: 500m, memory: 1Gi }
    limits: { memory: 2Gi }
  terminationGracePeriodSeconds: 45
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  topologySpreadConstraints: []
  priorityClassName: ""
  env: []
  extraVolumes: []
  extraVolumeMounts: []
  initContainers: []
tabletServers:
  replicas: 3
  wal_retention: 1GiB
  insecure: false
  persistence:
    size: 50Gi
    storageClass: ""
  resources:
    requests: { cpu: 500m, memory: 1Gi }
    limits: { memory: 2Gi }
  terminationGracePeriodSeconds: 30
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  topologySpreadConstraints: []
  priorityClassName: ""
  env: []
  extraVolumes: []
  extraVolumeMounts: []
  initContainers: []
tls:
  applier: { secretName: "", identity: "" }
  tablets: { secretName: "", serverName: "", access: [] }
  admin:
    secretName: ""
    serverName: ""
    role: operator
    access: []
    from: []
console:
  enabled: false
  port: 5433
  httpPort: 8080
  queryMemory: 256MiB
  secretName: ""
  usersSecret: {}
  access: []
  from: []
openshift: auto
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
securityContext:
  runAsNonRoot: true
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
  seccompProfile: { type: RuntimeDefault }
probes:
  readiness: ready
  startupSeconds: 600
service:
  annotations: {}
  leader: false
metrics:
  port: 9464
  monitor:
    enabled: false
    interval: 15s
    labels: {}
    endpoint: {}
  rules:
    enabled: false
    labels: {}
    disabled: []
    runbook: ""
  dashboards:
    enabled: false
    labels: { grafana_dashboard: "1" }
    annotations: {}
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1
networkPolicy:
  enabled: true
  metricsFrom: []
  tabletsFrom: []
  sourceTo: []
  replicaTo: []
  logTo: []
  apiServerTo: []
  extraIngress: []
  extraEgress: []
