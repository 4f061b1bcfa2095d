# refused: at '/applier/replicas': maximum
applier: { replicas: 2 }
init:
  sources: [{ name: a, urlSecret: { name: admin-a, key: url } }]
  replica: { name: b, urlSecret: { name: admin-b, key: url } }
