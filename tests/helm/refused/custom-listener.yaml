# refused: config.admin: a listener outside loopback requires tls
config: { admin: { listen: "0.0.0.0:7100" } }
