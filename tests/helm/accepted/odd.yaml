# Unusual but valid values: quotes, newlines, text that looks like a template, similar names and
# empty values.
fullnameOverride: untorn-9
config:
  source:
    kind: postgres
    gid_pattern: "^(?<txn>[^\"'\\\\]+)$"
    exclude: []
    tablets:
      - name: a.b
        url: postgres://u@[::1]:6000/app?sslmode=verify-full
        publication: "quo\"ted\\and\nlong\n[admin]\nlisten = \"0.0.0.0:1\""
        slot: a_b
        passwordSecret: { name: a.b, key: pass-word }
      - name: a-b
        url: postgres://u@a.example/a"b?sslmode=verify-full
        publication: p
        slot: a_b2
        passwordSecret: { name: a-b, key: password }
      - name: A_B
        url: postgres://u@b.example/app?sslmode=verify-full
        publication: "{{ .Values.image }}"
        slot: a_b3
        certSecret: { name: a-b3 }
  replica: { tablet_count: 3.0 }
  log: null
applier:
  podAnnotations: { note: "a\"b'c\n---\n{{ .Values }}", empty: "" }
  podLabels: {}
  resources: {}
  env: [{ name: A, value: "x\ny: z\"" }]
metrics:
  rules: { enabled: true, labels: { x: "a: b # c" }, runbook: 'https://x.example/"y' }
  dashboards: { enabled: true, annotations: { folder: "{{ x }}" } }
podDisruptionBudget: { maxUnavailable: 50% }
tabletServers: null
