# refused: config.source.poll: b is not a configured source
config: { source: { poll: [b] } }
