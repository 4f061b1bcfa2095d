# Every value of untorn's chart. `helm install` refuses a value that values.schema.json does not know.

# standalone  a StatefulSet of its own: applier, log and tablets in one pod, on one volume
# tablets     a StatefulSet of tablet servers beside an applier
# sidecar     a container for the pods of another chart, which includes the templates "untorn.sidecar.*";
#             see examples/replica-with-sidecar
shape: standalone

nameOverride: ""
fullnameOverride: ""

# No registry has the image: build it, and push it to yours (docs/install.md).
image:
  repository: untorn
  # default: the chart's appVersion
  tag: ""
  # wins over the tag: sha256:…
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# untorn never calls Kubernetes; the pods need an account only where a policy wants one. No token is mounted.
serviceAccount:
  create: false
  # default: the namespace's own, or with `create` the installation's name
  name: ""
  annotations: {}

# untorn's configuration, key by key as in its documentation. Listeners and folders are the chart's, so they are not
# here; a password never is: each PostgreSQL source tablet names a Secret in its place.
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
  #       caSecret: { name: shard-a, key: ca.crt }    # default: the authorities that the image trusts
  #       certSecret: { name: shard-a-client }        # a certificate to show, beside the password or in its place
  #   include, exclude and rename stand here or in an entry, as in untorn.toml.
  #   A tablet of a CDC service (kind: cdc) at https names what to show there: tlsSecret: { name: replica-tls }
  replica:
    release: ordered
    # Rows may go to PostgreSQL servers (shapes standalone and sidecar):
    # kind: postgres
    # missing_tables: create
    # servers:
    #   - name: reports
    #     url: postgres://untorn@reports.example:5432/app?sslmode=verify-full
    #     passwordSecret: { name: reports, key: password }
    #     caSecret: { name: reports, key: ca.crt }
    #     certSecret: { name: reports-client }
    #   - name: archive
    #     tables: ["public.events", "audit.*"]        # what this one has; one server may leave it out, and has the rest
    #     url: postgres://untorn@archive.example:5432/app?sslmode=verify-full
    #     passwordSecret: { name: archive, key: password }
    # sharded:                                        # tables whose rows several servers share, by their key
    #   - tables: ["public.accounts"]
    #     servers: [reports, archive]
  log:
    kind: sled
    # With the shape `tablets` the log may be at a server, and a second applier stands by (docs/standby.md):
    # kind: etcd                                      # or postgres, object-store, kafka
    # url: https://etcd-0.etcd:2379,etcd-1.etcd:2379,etcd-2.etcd:2379
    # caSecret: { name: etcd-client, key: ca.crt }
    # certSecret: { name: etcd-client }               # or user and passwordSecret
  tracing:
    format: json
    filter: info,fjall=warn,lsm_tree=warn,tokio_postgres=warn,rskafka=off

# `helm uninstall` drops the replication slots: their servers would keep WAL for them until their disks are full. What this
# installation has can then not be continued. `helm uninstall --no-hooks` leaves the slots.
dropSlotsOnUninstall: true

# The process that pulls the streams and owns the log. The names of other charts work, too: resources, persistence, podAnnotations,
# podLabels, nodeSelector, tolerations, affinity, topologySpreadConstraints, priorityClassName and extraEnv at the top level stand
# for those here.
applier:
  # 1 for every log that lives on the pod's own volume; with a log at a server, 2 gives a standby
  replicas: 1
  persistence:
    size: 20Gi
    # default: the cluster's default class
    storageClass: ""
  resources:
    requests: { cpu: 500m, memory: 1Gi }
    limits: { memory: 2Gi }
  # time to drain after SIGTERM; untorn gives up after 20 s and resumes at the next start
  terminationGracePeriodSeconds: 45
  podAnnotations: {}
  podLabels: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  topologySpreadConstraints: []
  priorityClassName: ""
  # more environment for the container, for instance UNTORN__… keys from a Secret
  env: []

# The tablet servers of the shape `tablets`: one tablet each, named as its pod. Their number is fixed when the log is
# made.
tabletServers:
  replicas: 3
  wal_retention: 1GiB
  # their gRPC without TLS on the pod network: say that this is meant, or set tls below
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

# Mutual TLS. Each Secret is of type kubernetes.io/tls with a ca.crt, as cert-manager writes it; a renewed one is taken
# up without a restart.
tls:
  # of the shape `tablets`: what the applier shows to the tablet servers, and a name in it, which may write there
  applier: { secretName: "", identity: "" }
  # what the tablet servers show, and the name in it; default: each pod's own, POD.FULLNAME-tablet
  # `access` says who else may call them: - { identity: next.example, role: operator }, a next replica that has them as its source
  tablets: { secretName: "", serverName: "", access: [] }
  # With a Secret the admin address listens beyond the pod's loopback. `access` says who may call; `serverName`, a name
  # in the certificate, is the pod's own: a viewer, so that `kubectl exec POD -- /untorn status` goes on.
  admin:
    secretName: ""
    serverName: ""
    # - { identity: ops.example, role: operator }
    access: []
    # who reaches the port; default: every pod of this namespace
    from: []

# psql and other PostgreSQL tools, HTTP and WebSocket (docs/console.md). Without `secretName` it is open, on the pod's loopback:
# `kubectl port-forward POD 5433`.
console:
  enabled: false
  port: 5433
  httpPort: 8080
  # what all queries together may hold; leave room for it in applier.resources
  queryMemory: 256MiB
  # A Secret of type kubernetes.io/tls: with it the console listens beyond the pod. Callers show a certificate of its ca.crt, unless
  # there are users.
  secretName: ""
  # lines of "name" "SCRAM-SHA-256$…": { name: untorn-users, key: users }
  usersSecret: {}
  # the roles of users, or of names in certificates: - { identity: grafana, role: operator }
  access: []
  # who reaches the ports; default: every pod of this namespace
  from: []

# OpenShift gives each namespace users of its own, so the 65532 below is left out there. true or false where the cluster is not
# asked, as by `helm template`.
openshift: auto
# Under whom the pods run.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
# What the container may do.
securityContext:
  runAsNonRoot: true
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
  seccompProfile: { type: RuntimeDefault }

probes:
  # ready (/readyz): reads at safe time are served. live (/livez): the process answers. The sidecar must say `live`:
  # an unready sidecar would take its database pod out of the Service.
  readiness: ready
  # A start may have to read a long log; it is restarted only when it has not answered for this long.
  startupSeconds: 600

service:
  annotations: {}

metrics:
  port: 9464
  # ServiceMonitor (PodMonitor for the sidecar) of the Prometheus operator; `serviceMonitor` at the top level stands for it
  monitor:
    enabled: false
    interval: 15s
    labels: {}
  # alerts; each has a section in the runbook
  rules:
    enabled: false
    labels: {}
    # alerts to leave out, by name
    disabled: []
    # where you serve docs/runbook.md, https://…; each alert then links to its section there
    runbook: ""
  # ConfigMaps that Grafana's sidecar picks up
  dashboards:
    enabled: false
    labels: { grafana_dashboard: "1" }
    annotations: {}

podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

networkPolicy:
  enabled: true
  # who may scrape; default: every pod of this namespace
  metricsFrom: []
  # of the shape `tablets`: who reaches the tablet servers, beside the applier
  tabletsFrom: []
  # where the sources are; default: anywhere, on their ports only
  sourceTo: []
  # where the servers of a PostgreSQL replica are; default: anywhere, on their ports only
  replicaTo: []
  # where the log's server is; default: anywhere, on its ports only
  logTo: []
