# refused: at '/config/replica/kind'
config: { replica: { kind: grpc, tablets: [{ name: a, url: "http://a:1" }] } }
