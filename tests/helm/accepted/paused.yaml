paused: true
shape: tablets
tabletServers: { insecure: true }
metrics: { rules: { enabled: true } }
