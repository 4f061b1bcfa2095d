# All values of the untorn chart. `helm install` rejects any that are not in values.schema.json.

# standalone  one StatefulSet: the applier, transaction log and tablets share a pod and a volume
# tablets     an applier, and a separate StatefulSet of tablet servers
# sidecar     a container in the pods of another chart, which includes the templates
#             "untorn.sidecar.*"; see examples/replica-with-sidecar
shape: standalone

# Stops all of untorn's pods, or omits the sidecar. The volumes and slots remain, so the source
# servers retain WAL.
paused: false

nameOverride: ""
fullnameOverride: ""
# For every object and pod.
commonLabels: {}
commonAnnotations: {}

sidecar:
  # The StatefulSet that includes the sidecar. `helm uninstall` needs its first pod's volume.
  # Default: the release's name.
  statefulSet: ""

# The image is not published. Build it, and push it to your own registry (docs/getting-started/install.md).
image:
  repository: untorn
  # Default: the chart's appVersion.
  tag: ""
  # Takes precedence over the tag: sha256:…
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Runs `untorn init --reconcile` as a job at each installation, upgrade and rollback. It makes the servers
# match these values, and stores the configuration and the passwords in the Secret FULLNAME-init. Only
# the jobs get the administrators' logins. For servers that you set up yourself, use
# `config.source.servers` instead.
init:
  # - name: shard-a
  #   urlSecret: { name: shard-a, key: url }
  # - name: shard-b                                   # a Secret with a key for each part
  #   secret: { name: shard-b, keys: { host: host, port: port, user: username, password: password } }
  #   database: app                                   # host, port, user and sslmode work likewise,
  #                                                   # and override either kind of Secret
  #   caSecret: { name: shard-b-ca, key: ca.crt }     # this server's own authority
  sources: []
  # A PostgreSQL replica, in the same form. Default: embedded tablets.
  replica: {}
  # A source that leaves `sources` must be listed here, with `rows: keep` or `rows: delete`. With its
  # Secret, untorn's role is removed there too. `forget: true` gives up on a server that is gone.
  # - { name: shard-c, rows: keep, urlSecret: { name: shard-c, key: url } }
  removedSources: []
  # The authorities of all servers: { name: database-ca, key: ca.crt }. Default: the image's.
  caSecret: {}
  # Allows URLs without sslmode=verify-full.
  insecure: false
  # The name of the publication, and the prefix of the roles and slots.
  prefix: untorn
  # Gives each source the schema of its name at the replica. Sources with the same name are shards.
  schemaPerSource: false
  # With `schemaPerSource`: a schema with a view over all sources for each table.
  union: ""
  # Columns that the replica does not get: [public.users.password]
  excludeColumns: []
  # Records each row's source, so that a shard can drop a partition without reading the others.
  sourceColumn: false
  # Further options: [--exclude, audit, --way-back]
  args: []
  # The servers' ports, for the network policy.
  ports: [5432]

# Only `service.leader` makes the applier call the Kubernetes API. Otherwise no token is mounted, and the
# pods need a service account only if a policy requires one.
serviceAccount:
  create: false
  # Default: the namespace's default account or, with `create`, the release's full name.
  name: ""
  # The account of the jobs of `init`, FULLNAME-init, gets these too.
  annotations: {}

# The keys of untorn.toml (docs/reference/configuration.md), which override those of the chart and `init`. `tablet`
# is for the tablet servers, whose `tablet.names` are their pods' names. Passwords are not accepted
# here: each PostgreSQL server refers to a Secret instead. The default of `local.memory` is a quarter
# of the memory limit.
config:
  memory_budget: 512MiB
  source: {}
  #   kind: postgres
  #   servers:
  #     - name: shard-a
  #       url: postgres://replicator@shard-a.example:5432/app?sslmode=verify-full
  #       publication: untorn
  #       slot: untorn_a
  #       passwordSecret: { name: shard-a, key: password }
  #       caSecret: { name: shard-a, key: ca.crt }    # default: the image's trusted CAs
  #       certSecret: { name: shard-a-client }        # client certificate; may replace the password
  #   include, exclude and rename go here or in a server's entry, as in untorn.toml.
  #   A CDC source (kind: cdc) with an https URL needs a client certificate:
  #   tlsSecret: { name: replica-tls }
  replica:
    release: ordered
    # To replicate to PostgreSQL servers (shapes standalone and sidecar):
    # kind: postgres
    # missing_tables: create
    # servers:
    #   - name: reports
    #     url: postgres://untorn@reports.example:5432/app?sslmode=verify-full
    #     passwordSecret: { name: reports, key: password }
    #     caSecret: { name: reports, key: ca.crt }
    #     certSecret: { name: reports-client }
    #   - name: archive
    #     tables: ["public.events", "audit.*"]        # one server may omit this, to get the rest
    #     url: postgres://untorn@archive.example:5432/app?sslmode=verify-full
    #     passwordSecret: { name: archive, key: password }
    # sharded:                                        # tables split across servers by key
    #   - tables: ["public.accounts"]
    #     servers: [reports, archive]
  log:
    kind: sled
    # With `shape: tablets` or `replica.staging: log`, the transaction log can be on a server,
    # which allows a second applier as a standby (docs/guides/standby.md):
    # kind: etcd                                      # or postgres, object-store, kafka
    # url: https://etcd-0.etcd:2379,etcd-1.etcd:2379,etcd-2.etcd:2379
    # caSecret: { name: etcd-client, key: ca.crt }
    # certSecret: { name: etcd-client }               # or user and passwordSecret
  tracing:
    format: json
    filter: info,fjall=warn,lsm_tree=warn,tokio_postgres=warn

# Whether `helm uninstall` drops the replication slots, and with `init` runs `untorn uninstall`.
# Otherwise the source servers would retain WAL until their disks are full. Replication cannot resume
# once the slots are dropped.
# `helm uninstall --no-hooks` keeps them.
dropSlotsOnUninstall: true

# To remove a source, move its entry from config.source.servers to this list. Its Secrets stay
# mounted, so that untorn can drop its slot. The built-in store deletes its rows.
removedSources: []

# The pods of the jobs and of `helm test` are like the applier's. These values override that,
# for example to disable a service mesh: podAnnotations: { sidecar.istio.io/inject: "false" }
hooks:
  podLabels: {}
  podAnnotations: {}
  resources: {}

# The process that pulls the streams and owns the transaction log. These top-level values are
# aliases for the ones here: resources, persistence, podAnnotations, podLabels, nodeSelector,
# tolerations, affinity, topologySpreadConstraints, priorityClassName, extraEnv, extraVolumes,
# extraVolumeMounts and initContainers.
applier:
  # Must be 1 if the transaction log is on the pod's volume. If it is on a server, 2 adds a standby.
  replicas: 1
  persistence:
    size: 20Gi
    # Default: the cluster's default storage class.
    storageClass: ""
  resources:
    requests: { cpu: 500m, memory: 1Gi }
    limits: { memory: 2Gi }
  # Time to drain after SIGTERM. untorn stops draining after 20 s, and resumes at the next start.
  terminationGracePeriodSeconds: 45
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  topologySpreadConstraints: []
  priorityClassName: ""
  # Additional environment variables, such as UNTORN__… keys from a Secret.
  env: []
  extraVolumes: []
  extraVolumeMounts: []
  # They can mount the volume `data`. A sidecar's belong in the other chart.
  initContainers: []

# The tablet servers for `shape: tablets`. Each has one tablet, named after its pod. Their number
# cannot change once the transaction log has been created.
tabletServers:
  replicas: 3
  wal_retention: 1GiB
  # Allows unencrypted gRPC on the pod network. Either set this, or configure `tls` below.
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

# Mutual TLS. Each Secret has type kubernetes.io/tls and includes ca.crt, as cert-manager writes it.
# Renewed certificates take effect without a restart.
tls:
  # For `shape: tablets`: the applier's client certificate, and the name in it that is granted write
  # access to the tablet servers.
  applier: { secretName: "", identity: "" }
  # The tablet servers' certificate, and the name in it (default: POD.FULLNAME-tablet for each pod).
  # For a wildcard certificate, give its name, such as *.untorn-tablet.NAMESPACE.svc.
  # `access` lists other permitted clients, such as a downstream replica:
  # - { identity: next.example, role: operator }
  tablets: { secretName: "", serverName: "", access: [] }
  # With a Secret, the admin address accepts connections from outside the pod. `access` lists the
  # permitted clients. `serverName` is a name in the pod's own certificate. Commands run with
  # `kubectl exec` use it, and get `role`. `untorn skip` requires admin.
  admin:
    secretName: ""
    serverName: ""
    role: operator
    # - { identity: ops.example, role: operator }
    access: []
    # NetworkPolicy peers that may connect. Default: every pod in this namespace.
    from: []

# Access by psql and other PostgreSQL clients, HTTP and WebSocket (docs/reference/console.md). By default the
# console listens only on the pod's loopback interface: use `kubectl port-forward POD 5433`.
# `kubectl exec POD -- /untorn token` prints the password.
console:
  enabled: false
  port: 5433
  httpPort: 8080
  # The memory limit for all queries together. Allow for it in applier.resources.
  queryMemory: 256MiB
  # A Secret of type kubernetes.io/tls. With it, the console accepts connections from outside the
  # pod. Clients must present a certificate signed by its ca.crt, unless usersSecret is set.
  secretName: ""
  # A Secret with lines of the form "name" "SCRAM-SHA-256$…": { name: untorn-users, key: users }
  usersSecret: {}
  # The role of each user or certificate name: - { identity: grafana, role: operator }
  access: []
  # NetworkPolicy peers that may connect. Default: every pod in this namespace.
  from: []

# OpenShift assigns user IDs per namespace, so the ID 65532 below is omitted there. Set true or
# false if Helm cannot query the cluster, as with `helm template`.
openshift: auto
# The pods' security context.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
# The container's security context.
securityContext:
  runAsNonRoot: true
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
  seccompProfile: { type: RuntimeDefault }

probes:
  # ready (/readyz): reads at safe time are served. live (/livez): the process responds. A sidecar
  # must use `live`, because an unready sidecar would remove its database pod from the Service.
  readiness: ready
  # Startup may replay a long transaction log. The container is restarted only if it has not
  # responded within this time.
  startupSeconds: 600

service:
  annotations: {}
  # Adds the Service FULLNAME-leader, which selects only the leading applier. The applier gets a
  # service account that may patch this one Service.
  leader: false

metrics:
  port: 9464
  # A Prometheus operator ServiceMonitor, or a PodMonitor for a sidecar. The top-level
  # `serviceMonitor` is an alias.
  monitor:
    enabled: false
    interval: 15s
    labels: {}
    # Further fields of its endpoint, such as relabelings or tlsConfig.
    endpoint: {}
  # Alerting rules. Each has a section in the runbook.
  rules:
    enabled: false
    labels: {}
    # The names of alerts to omit.
    disabled: []
    # The URL where you serve docs/guides/runbook.md. Each alert then links to its section.
    runbook: ""
  # ConfigMaps for Grafana's dashboard sidecar.
  dashboards:
    enabled: false
    labels: { grafana_dashboard: "1" }
    annotations: {}

podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

networkPolicy:
  enabled: true
  # Peers that may scrape metrics. Default: every pod in this namespace.
  metricsFrom: []
  # For `shape: tablets`: peers other than the applier that may connect to the tablet servers.
  tabletsFrom: []
  # The source servers. Default: any address, on their ports only.
  sourceTo: []
  # The PostgreSQL replica servers. Default: any address, on their ports only.
  replicaTo: []
  # The transaction log's server. Default: any address, on its ports only.
  logTo: []
  # For `service.leader` and `init`: the Kubernetes API. Default: any address, on ports 443 and 6443.
  apiServerTo: []
  # Further rules.
  extraIngress: []
  extraEgress: []
