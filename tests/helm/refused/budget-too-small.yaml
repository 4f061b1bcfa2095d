# refused: config.memory_budget: must be at least 32MiB
config: { memory_budget: 1MiB }
