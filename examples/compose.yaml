# The quick start in containers: two PostgreSQL servers into a third.
#
#   docker compose -f examples/compose.yaml up --build --detach
#   docker compose -f examples/compose.yaml exec untorn /untorn status --wait
#   docker compose -f examples/compose.yaml exec reports psql -U postgres -c 'TABLE accounts'
#
# This file requires Compose 2.23.1 or newer. The first command compiles untorn, which takes about ten
# minutes. `down --volumes` removes everything.

x-server: &server
  image: postgres:17
  command: postgres -c wal_level=logical -c max_prepared_transactions=100
  environment: { POSTGRES_HOST_AUTH_METHOD: trust }
  healthcheck: { test: pg_isready -U postgres -h 127.0.0.1, interval: 1s, retries: 60 }

x-untorn: &untorn
  build: ..
  # The volume has the configuration, the passwords and the data directory.
  volumes: [untorn:/var/lib/untorn]
  environment: &environment
    UNTORN_CONFIG: /var/lib/untorn/untorn.toml
    # These servers have no TLS. Yours need ?sslmode=verify-full in their URLs instead.
    UNTORN_INSECURE: "true"

services:
  shard-a:
    <<: *server
    configs: [{ source: shard-a, target: /docker-entrypoint-initdb.d/accounts.sql }]
  shard-b:
    <<: *server
    configs: [{ source: shard-b, target: /docker-entrypoint-initdb.d/accounts.sql }]
  reports: *server
  # Only this container gets the administrators' URLs. Each `up` runs `init` again, which does only what is missing.
  init:
    <<: *untorn
    command: >-
      init --yes --config /var/lib/untorn/untorn.toml
      shard-a=postgres://postgres@shard-a/postgres
      shard-b=postgres://postgres@shard-b/postgres
      --to reports=postgres://postgres@reports/postgres
    environment:
      <<: *environment
      # The daemon's ports are in another container, so `init` must not check whether they are free.
      UNTORN_RUNS_ELSEWHERE: "true"
    healthcheck: { disable: true }
    depends_on:
      shard-a: { condition: service_healthy }
      shard-b: { condition: service_healthy }
      reports: { condition: service_healthy }
  untorn:
    <<: *untorn
    command: run
    restart: on-failure
    stop_grace_period: 30s
    depends_on:
      init: { condition: service_completed_successfully }

volumes:
  untorn:

configs:
  shard-a:
    content: |
      CREATE TABLE accounts (id bigint PRIMARY KEY, owner text NOT NULL, balance bigint NOT NULL);
      INSERT INTO accounts VALUES (1, 'ada', 100), (2, 'alan', 100);
  shard-b:
    content: |
      CREATE TABLE accounts (id bigint PRIMARY KEY, owner text NOT NULL, balance bigint NOT NULL);
      INSERT INTO accounts VALUES (101, 'barbara', 100);
