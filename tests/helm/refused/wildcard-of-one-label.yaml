# refused: at '/tls/tablets/serverName'
tls: { tablets: { serverName: "*.untorn-tablet" } }
