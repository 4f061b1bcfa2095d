# Mutual TLS for admin clients, and between the applier and its tablet servers.
shape: tablets
config:
  source:
    kind: cdc
    tablets:
      - { name: a, url: "https://source-0.source:7300", tlsSecret: { name: replica-tls, serverName: tablets.source } }
      - { name: b, url: "https://source-1.source:7300", tlsSecret: { name: replica-tls } }
tls:
  applier: { secretName: applier-tls, identity: applier.untorn }
  tablets: { secretName: tablets-tls, serverName: tablets.untorn }
  admin:
    secretName: admin-tls
    serverName: admin.untorn
    access: [{ identity: ops.example, role: operator }, { identity: "spiffe://example/ns/ops", role: admin }]
    from: [{ namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: ops } } }]
