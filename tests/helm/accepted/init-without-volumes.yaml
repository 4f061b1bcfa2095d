init:
  sources: [{ name: a, urlSecret: { name: admin-a, key: url } }]
  replica: { name: b, urlSecret: { name: admin-b, key: url } }
  insecure: true
  ports: [6432]
config: { replica: { staging: log } }
applier: { replicas: 2 }
