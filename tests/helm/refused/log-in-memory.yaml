# refused: at '/config/log/kind': value must be one of
config: { log: { kind: memory } }
