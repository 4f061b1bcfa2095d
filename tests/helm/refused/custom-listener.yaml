# refused: additional properties 'admin'
config: { admin: { listen: "0.0.0.0:7100" } }
