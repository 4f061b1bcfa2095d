# refused: set applier.nodeSelector, tabletServers.nodeSelector or both
shape: tablets
tabletServers: { insecure: true }
nodeSelector: { a: b }
