# The console accepts remote clients, with passwords.
console:
  enabled: true
  secretName: console-tls
  usersSecret: { name: untorn-users, key: userlist.txt }
  access: [{ identity: grafana, role: operator }]
  from: [{ namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: monitoring } } }]
