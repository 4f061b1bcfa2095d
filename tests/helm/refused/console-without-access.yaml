# refused: console: access must be set together with
console: { enabled: true, secretName: console-tls }
