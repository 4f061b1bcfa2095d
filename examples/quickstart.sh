#!/usr/bin/env bash
# Replicates two PostgreSQL servers into a third. Money moves between the two sources, and every
# transfer becomes visible on the replica atomically.
#
#   examples/quickstart.sh               runs transfers until Ctrl-C, and prints a psql command
#                                        for reading the replica in the meantime
#   examples/quickstart.sh --seconds N   stops after N seconds; 0 runs one transfer, step by step
#   UNTORN=PROGRAM PORT=7100             the untorn binary, and the first of two free ports
#
# Requires PostgreSQL 15 or newer, and psql. All files go in a temporary directory, which is removed
# at the end.
set -euo pipefail

untorn=${UNTORN:-untorn} port=${PORT:-7100} seconds=1000000
case "$*" in
"") ;;
"--seconds "[0-9]*) seconds=$2 ;;
*) sed -n '2,11s/^# \?//p' "$0" && exit 2 ;;
esac
programs=$(dirname "$(command -v initdb || ls -d /usr/lib/postgresql/*/bin/initdb | sort -V | tail -n 1)")
dir=$(mktemp -d)
export UNTORN_ADMIN=http://127.0.0.1:$port

# PostgreSQL refuses to run as root.
as=()
if [ "$(id -u)" = 0 ]; then
    chown postgres "$dir"
    as=(setpriv --reuid postgres --regid postgres --clear-groups env "HOME=$dir")
fi

finish() {
    [ -z "${daemon:-}" ] || { kill "$daemon" && wait "$daemon"; } || true
    for server in a b replica; do
        "${as[@]}" "$programs/pg_ctl" -D "$dir/$server/data" -m immediate stop >/dev/null 2>&1 || true
    done
    rm -rf "$dir"
}
trap finish EXIT
trap 'exit 0' INT

# Each server listens on a socket in its own directory.
start() {
    "${as[@]}" mkdir "$dir/$1"
    "${as[@]}" "$programs/initdb" -N -D "$dir/$1/data" -U postgres --auth=trust >/dev/null
    "${as[@]}" "$programs/pg_ctl" -D "$dir/$1/data" -l "$dir/$1/log" -w -o "-c listen_addresses='' \
        -k $dir/$1 -c wal_level=logical -c max_prepared_transactions=10" start >/dev/null
}
sql() {
    psql -X -q -h "$dir/$1" -U postgres -v ON_ERROR_STOP=1 -c "$2"
}
accounts() {
    sql replica "SELECT id, balance FROM accounts ORDER BY id"
}

echo "== three servers: a, b and replica"
for server in a b replica; do
    start $server
    sql $server "CREATE TABLE accounts (id int PRIMARY KEY, balance int NOT NULL)"
done
sql a "INSERT INTO accounts VALUES (1, 100)" && sql a "CREATE PUBLICATION untorn FOR TABLE accounts"
sql b "INSERT INTO accounts VALUES (2, 100)" && sql b "CREATE PUBLICATION untorn FOR TABLE accounts"

# This example writes its configuration by hand. docs/getting-started/quickstart.md uses `untorn init`,
# which also creates the publications and the replica's tables.
cat >"$dir/untorn.toml" <<TOML
data_dir = "$dir/untorn"
admin.listen = "127.0.0.1:$port"
metrics.listen = "127.0.0.1:$((port + 1))"

[source]
kind = "postgres"
[[source.servers]]
name = "a"
url = "postgres://postgres@/postgres?host=$dir/a"
publication = "untorn"
slot = "untorn"
[[source.servers]]
name = "b"
url = "postgres://postgres@/postgres?host=$dir/b"
publication = "untorn"
slot = "untorn"

[replica]
kind = "postgres"
[[replica.servers]]
name = "replica"
url = "postgres://postgres@/postgres?host=$dir/replica"
TOML

echo "== untorn copies the existing rows"
"$untorn" run --config "$dir/untorn.toml" 2>"$dir/log" &
daemon=$!
# `status --wait` would wait forever for a daemon that has exited, so the loop watches both.
"$untorn" status --wait >/dev/null 2>&1 &
waiting=$!
while kill -0 $waiting 2>/dev/null; do
    kill -0 "$daemon" 2>/dev/null || { cat "$dir/log" >&2 && exit 1; }
    sleep 0.1
done
accounts

echo "== a transfer of 30 is prepared on both servers: none of it is visible on the replica"
sql a "BEGIN; UPDATE accounts SET balance = balance - 30 WHERE id = 1; PREPARE TRANSACTION 'transfer'"
sql b "BEGIN; UPDATE accounts SET balance = balance + 30 WHERE id = 2; PREPARE TRANSACTION 'transfer'"
until "$untorn" explain transfer 2>/dev/null; do
    sleep 0.2
done
accounts

echo "== it commits on one server, then on the other: it becomes visible on the replica atomically"
sql a "COMMIT PREPARED 'transfer'" && sql b "COMMIT PREPARED 'transfer'"
until [ "$(psql -XAtqh "$dir/replica" -U postgres -c "SELECT balance FROM accounts WHERE id = 1")" = 70 ]; do
    sleep 0.1
done
accounts
[ "$seconds" != 0 ] || exit 0

echo "== transfers continue; the sum on the replica is always 200. Check it in another terminal:"
echo "   psql -h $dir/replica -U postgres -c 'TABLE accounts' -c 'SELECT sum(balance) FROM accounts'"
echo "   $untorn top --admin $UNTORN_ADMIN"
end=$((SECONDS + seconds)) transfers=0 reads=0
while [ $SECONDS -lt $end ]; do
    amount=$((RANDOM % 21 - 10))
    sql a "BEGIN; UPDATE accounts SET balance = balance - $amount WHERE id = 1; PREPARE TRANSACTION 'transfer-$transfers'"
    sql b "BEGIN; UPDATE accounts SET balance = balance + $amount WHERE id = 2; PREPARE TRANSACTION 'transfer-$transfers'"
    sql a "COMMIT PREPARED 'transfer-$transfers'" && sql b "COMMIT PREPARED 'transfer-$transfers'"
    transfers=$((transfers + 1)) reads=$((reads + 1))
    read -r first second sum < <(psql -XAtq -F' ' -h "$dir/replica" -U postgres \
        -c "SELECT min(balance) FILTER (WHERE id = 1), min(balance) FILTER (WHERE id = 2), sum(balance) FROM accounts")
    [ "$sum" = 200 ] || { echo "torn: $first + $second = $sum" && exit 1; }
    printf '\r   %s transfers · replica: %s + %s = %s   ' "$transfers" "$first" "$second" "$sum"
done
printf '\n== %s transfers, %s reads, none torn\n' "$transfers" "$reads"
