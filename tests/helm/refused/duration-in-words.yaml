# refused: at '/config/source/discovery_interval'
config: { source: { discovery_interval: soon } }
