# refused: the connection does not use TLS
config: { source: { kind: cdc, tablets: [{ name: a, url: "http://a:7300" }] } }
