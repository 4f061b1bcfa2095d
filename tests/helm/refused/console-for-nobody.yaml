# refused: console: access names who may come in
console: { enabled: true, secretName: console-tls }
