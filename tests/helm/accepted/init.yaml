init:
  sources:
    - { name: a, urlSecret: { name: admin-a, key: url } }
    - { name: c, urlSecret: { name: admin-a, key: other-url } }
  replica: { name: b, urlSecret: { name: admin-b, key: url } }
  caSecret: { name: database-ca, key: ca.crt }
  args: [--exclude, audit]
config:
  source: { gid_pattern: '^(?<txn>[^$]+)$(HOME)?$$', copy_parallel: 2, exclude: [audit.*, public.cache] }
  replica: { reject_writes: true }
service: { leader: true }
applier:
  env: [{ name: UNTORN__SOURCE__CLOCK_SKEW, value: 1s }]
  extraVolumes: [{ name: scratch, emptyDir: {} }]
  extraVolumeMounts: [{ name: scratch, mountPath: /tmp }]
