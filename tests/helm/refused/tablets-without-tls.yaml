# refused: at '/tls/applier/secretName'
shape: tablets
