"""PostgreSQL servers on the node, and two-phase transfers between two of them."""

import itertools
import random
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from contextlib import closing
from pathlib import Path

import psycopg2

PASSWORD = "change-me"
ACCOUNTS = 50
# The balances add up to this after any number of whole transfers.
TOTAL = 2 * ACCOUNTS * 1000
TEMPLATE = Path("/var/lib/postgresql-template")


def as_postgres(*command):
    subprocess.run(command, user="postgres", group="postgres", cwd="/", check=True, stdout=subprocess.DEVNULL)


class Server:
    """NAME.example:5432, which admits pods only with TLS and a password."""

    def __init__(self, name):
        if not TEMPLATE.exists():
            TEMPLATE.mkdir()
            shutil.chown(TEMPLATE, "postgres")
            as_postgres("initdb", "--no-sync", "--encoding=UTF8", "--auth=trust", TEMPLATE)
        self.name = name
        self.directory = Path(tempfile.mkdtemp(dir="/var/lib"))
        shutil.copytree(TEMPLATE, self.directory, dirs_exist_ok=True)
        for kind in "crt", "key":
            shutil.copy(f"/input/tls/servers.{kind}", self.directory / f"server.{kind}")
        (self.directory / "pg_hba.conf").write_text("local all all trust\nhostssl all all all scram-sha-256\n")
        (self.directory / "postgresql.conf").write_text(f"""
            listen_addresses = '{socket.gethostbyname(f"{name}.example")}'
            unix_socket_directories = '{self.directory}'
            ssl = on
            fsync = off
            wal_level = logical
            max_prepared_transactions = 10
            max_slot_wal_keep_size = 20GB
            dynamic_shared_memory_type = mmap
        """)
        subprocess.run(["chown", "-R", "postgres:", self.directory], check=True)
        self.start()
        self.sql("CREATE DATABASE app", database="postgres")

    def start(self):
        as_postgres("pg_ctl", "start", "-D", self.directory, "-l", self.directory / "log")

    def stop(self):
        # A fast shutdown would wait for untorn to confirm the last record.
        as_postgres("pg_ctl", "stop", "-D", self.directory, "-m", "immediate")

    def remove(self):
        if (self.directory / "postmaster.pid").exists():
            self.stop()
        shutil.rmtree(self.directory)

    def connect(self, database="app"):
        connection = psycopg2.connect(host=str(self.directory), user="postgres", dbname=database)
        connection.autocommit = True
        return connection

    def sql(self, statement, database="app"):
        with closing(self.connect(database)) as connection, connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchall() if cursor.description else None

    def accounts(self):
        # `untorn init` has yet to create a replica's table.
        if self.sql("SELECT to_regclass('accounts')") == [(None,)]:
            return {}
        return dict(self.sql("SELECT id, balance FROM accounts"))

    def traces(self):
        """The names that untorn has left."""
        return self.sql("""
            SELECT name FROM (SELECT rolname FROM pg_roles UNION SELECT datname FROM pg_database UNION SELECT nspname FROM pg_namespace
                UNION SELECT slot_name FROM pg_replication_slots UNION SELECT pubname FROM pg_publication) AS names (name)
            WHERE name ~ 'untorn'""")

    def slots(self):
        return [name for name, in self.sql("SELECT slot_name FROM pg_replication_slots")]


def administered(name):
    """A server with only an administrator."""
    server = Server(name)
    server.sql(f"CREATE ROLE admin LOGIN SUPERUSER PASSWORD '{PASSWORD}'")
    return server


def source(name, first, balance, by_hand=True):
    server = administered(name)
    server.sql(f"""
        CREATE TABLE accounts (id bigint PRIMARY KEY, balance bigint NOT NULL);
        INSERT INTO accounts SELECT {first} + n, {balance} FROM generate_series(0, {ACCOUNTS - 1}) n""")
    if by_hand:
        server.sql(f"""
            CREATE ROLE replicator LOGIN REPLICATION PASSWORD '{PASSWORD}' IN ROLE pg_read_all_data;
            CREATE PUBLICATION untorn FOR TABLE accounts""")
    return server


def replica():
    server = Server("reports")
    server.sql(f"""
        CREATE TABLE accounts (id bigint PRIMARY KEY, balance bigint NOT NULL);
        CREATE ROLE untorn LOGIN PASSWORD '{PASSWORD}';
        CREATE SCHEMA untorn AUTHORIZATION untorn;
        GRANT SET ON PARAMETER session_replication_role TO untorn;
        GRANT SELECT, INSERT, UPDATE, DELETE, TRIGGER ON accounts TO untorn""")
    return server


def log():
    server = Server("log")
    server.sql(f"CREATE ROLE untorn LOGIN PASSWORD '{PASSWORD}'; GRANT CREATE ON DATABASE app TO untorn")
    return server


class Repeat(threading.Thread):
    """Calls a function until it is stopped or the function fails. Holding `turn` pauses it."""

    def __init__(self, function, interval):
        super().__init__(daemon=True)
        self.function, self.interval = function, interval
        self.turn, self.stopped, self.error = threading.Lock(), threading.Event(), None
        self.start()

    def run(self):
        try:
            took = 0
            # A busy machine gets less load.
            while not self.stopped.wait(max(self.interval, took)):
                with self.turn:
                    started = time.monotonic()
                    self.function()
                    took = time.monotonic() - started
        except Exception as error:
            self.error = error

    def stop(self):
        self.stopped.set()
        self.join()


class Transfers:
    """Moves money between two sets of accounts, which may be on one server or on two."""

    def __init__(self, *sides):
        self.sides, self.count, self.connections = sides, 0, {}
        self.random, self.names = random.Random(1), itertools.count()

    def cursor(self, server):
        # A restart of the server closes the connection.
        key = server, (server.directory / "postmaster.pid").stat().st_ctime_ns
        if key not in self.connections:
            self.connections[key] = server.connect()
        return self.connections[key].cursor()

    def __call__(self):
        amount, name = self.random.randint(1, 50), f"transfer-{next(self.names)}"
        updates = {}
        for (server, first), sign in zip(self.sides, (1, -1)):
            account = first + self.random.randrange(ACCOUNTS)
            updates.setdefault(server, []).append(
                f"UPDATE accounts SET balance = balance + {sign * amount} WHERE id = {account}")
        for server, statements in updates.items():
            self.cursor(server).execute(f"BEGIN; {'; '.join(statements)}; PREPARE TRANSACTION '{name}'")
        for server in updates:
            self.cursor(server).execute(f"COMMIT PREPARED '{name}'")
            # Between the commits, a replica that merely follows the sources is torn.
            time.sleep(0.05)
        self.count += 1
