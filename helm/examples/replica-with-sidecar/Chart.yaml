apiVersion: v2
name: replica-with-sidecar
description: "An example: a replica whose pods run untorn as a sidecar"
type: application
version: 0.6.0
kubeVersion: ">=1.25.0-0"
icon: data:image/svg+xml;base64,PHN2ZyB4bWxucz0iaHR0cDovL3d3dy53My5vcmcvMjAwMC9zdmciIHZpZXdCb3g9IjAgMCA4IDgiPjxjaXJjbGUgY3g9IjQiIGN5PSI0IiByPSIzIi8+PC9zdmc+
dependencies:
  - name: untorn
    version: 0.6.0
    repository: file://../..
