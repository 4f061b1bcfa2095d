# refused: config.metrics.listen: must have the port
config: { metrics: { listen: "0.0.0.0:9000" } }
