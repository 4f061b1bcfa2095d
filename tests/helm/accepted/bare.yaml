# Every optional feature is disabled.
shape: tablets
tabletServers: { replicas: 1, insecure: true }
podDisruptionBudget: { enabled: false }
networkPolicy: { enabled: false }
image: { digest: "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef" }
