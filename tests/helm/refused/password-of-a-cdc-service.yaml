# refused: url is not of the form http://host:port
config: { source: { kind: cdc, tablets: [{ name: a, url: "http://u:hunter2@a:7300" }] } }
