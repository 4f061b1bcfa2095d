# refused: init.a.urlSecret: name must be the name of a Secret
init:
  sources: [{ name: a, urlSecret: { name: "postgres://u:hunter2@h/d", key: url } }]
