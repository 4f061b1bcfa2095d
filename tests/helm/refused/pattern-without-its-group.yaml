# refused: at '/config/source/gid_pattern'
config: { source: { gid_pattern: "^.*$" } }
