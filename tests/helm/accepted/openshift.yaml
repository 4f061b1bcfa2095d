# OpenShift: user IDs assigned per namespace, and DNS pods that listen on 5353.
podSecurityContext: { runAsUser: null, runAsGroup: null, fsGroup: null }
config:
  source:
    kind: postgres
    tablets:
      - name: shard-a
        url: postgres://replicator@shard-a.example:5432/app?sslmode=verify-full
        publication: untorn
        slot: untorn_a
        passwordSecret: { name: shard-a, key: password }
