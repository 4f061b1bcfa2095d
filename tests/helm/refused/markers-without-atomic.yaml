# refused: config.replica.parts_within: applies only to
config: { replica: { parts_within: 5s } }
