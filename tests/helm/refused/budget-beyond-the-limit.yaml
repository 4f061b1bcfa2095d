# refused: config.local.memory: does not fit
config: { local: { memory: 2GiB } }
