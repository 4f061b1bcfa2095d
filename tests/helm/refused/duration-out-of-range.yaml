# refused: config.local.max_transaction_duration: is out of range
config: { local: { max_transaction_duration: 1d 1.5s } }
