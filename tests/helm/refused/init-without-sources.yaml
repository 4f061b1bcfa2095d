# refused: init.replica: requires init.sources
init:
  replica: { name: b, urlSecret: { name: admin-b, key: url } }
