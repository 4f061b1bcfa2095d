# The quick start in containers: two PostgreSQL servers into a third.
#
#   docker compose -f examples/compose.yaml up --build --detach
#   docker compose -f examples/compose.yaml exec untorn /untorn status --wait
#   docker compose -f examples/compose.yaml exec reports psql -U postgres -c 'TABLE accounts'
#
# It requires Compose 2.23.1 or newer. The first command compiles untorn, which takes about ten
# minutes. `down --volumes` removes everything.

x-server: &server
  image: postgres:17
  command: postgres -c wal_level=logical -c max_prepared_transactions=100
  environment: { POSTGRES_HOST_AUTH_METHOD: trust }
  healthcheck: { test: pg_isready -U postgres -h 127.0.0.1, interval: 1s, retries: 60 }

services:
  shard-a:
    <<: *server
    configs: [{ source: shard-a, target: /docker-entrypoint-initdb.d/accounts.sql }]
  shard-b:
    <<: *server
    configs: [{ source: shard-b, target: /docker-entrypoint-initdb.d/accounts.sql }]
  reports:
    <<: *server
    configs: [{ source: reports, target: /docker-entrypoint-initdb.d/accounts.sql }]
  untorn:
    build: ..
    command: run --config /etc/untorn/untorn.toml
    configs: [{ source: untorn, target: /etc/untorn/untorn.toml }]
    volumes: [untorn:/var/lib/untorn]
    restart: on-failure
    stop_grace_period: 30s
    depends_on:
      shard-a: { condition: service_healthy }
      shard-b: { condition: service_healthy }
      reports: { condition: service_healthy }

volumes:
  untorn:

configs:
  shard-a:
    content: |
      CREATE TABLE accounts (id bigint PRIMARY KEY, owner text NOT NULL, balance bigint NOT NULL);
      INSERT INTO accounts VALUES (1, 'ada', 100), (2, 'alan', 100);
      CREATE PUBLICATION untorn FOR TABLE accounts;
  shard-b:
    content: |
      CREATE TABLE accounts (id bigint PRIMARY KEY, owner text NOT NULL, balance bigint NOT NULL);
      INSERT INTO accounts VALUES (101, 'barbara', 100);
      CREATE PUBLICATION untorn FOR TABLE accounts;
  reports:
    content: |
      CREATE TABLE accounts (id bigint PRIMARY KEY, owner text NOT NULL, balance bigint NOT NULL);
  untorn:
    # This example connects as a superuser, without passwords or TLS. docs/quickstart.md lists the
    # privileges that untorn needs.
    content: |
      data_dir = "/var/lib/untorn"
      [source]
      kind = "postgres"
      [[source.servers]]
      name = "shard-a"
      url = "postgres://postgres@shard-a/postgres"
      publication = "untorn"
      slot = "untorn"
      insecure = true
      [[source.servers]]
      name = "shard-b"
      url = "postgres://postgres@shard-b/postgres"
      publication = "untorn"
      slot = "untorn"
      insecure = true
      [replica]
      kind = "postgres"
      [[replica.servers]]
      name = "reports"
      url = "postgres://postgres@reports/postgres"
      insecure = true
