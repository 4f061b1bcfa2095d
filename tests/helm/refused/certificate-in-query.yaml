# refused: url refers to files that do not exist in the pod
# Certificate files are mounted from certSecret. Any other path would not exist in the pod.
config:
  source:
    kind: postgres
    tablets:
      - name: a
        url: postgres://untorn@a.example/app?sslmode=verify-full&sslcert=/c&sslkey=/k
        publication: untorn
        slot: untorn_a
        passwordSecret: { name: a, key: password }
