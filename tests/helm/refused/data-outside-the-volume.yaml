# refused: at '/config/data_dir'
config: { data_dir: /tmp/data }
