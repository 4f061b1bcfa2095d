# refused: specify its Secret in tlsSecret
config: { source: { kind: cdc, tablets: [{ name: a, url: "https://a:7300" }] } }
