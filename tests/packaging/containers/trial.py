"""What every scenario has: a namespace, servers under transfers, and a reader that sums the replica."""

import json
import os
import re
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

import servers
import yaml

# Only a hang should reach this.
PATIENCE = 300


def sh(command, fails=False, quiet=False):
    """Runs a command, and returns its output. `fails=None` accepts any exit code."""
    if not quiet:
        say(f"$ {command}")
    result = subprocess.run(["bash", "-eo", "pipefail", "-c", command], text=True, timeout=4 * PATIENCE,
                            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    assert fails in (None, result.returncode != 0), f"{command}: exit code {result.returncode}\n{result.stdout}"
    return result.stdout


def say(text, started=time.monotonic()):
    print(f"{time.monotonic() - started:5.0f} s  {text}")


def get(what):
    return json.loads(sh(f"kubectl get {what} --output json", quiet=True))


def daemons(namespace):
    """The process IDs of the appliers in a namespace's pods."""
    for process in subprocess.run(["pgrep", "--full", "^/untorn run"], capture_output=True, text=True).stdout.split():
        try:
            resolver = Path(f"/proc/{process}/root/etc/resolv.conf").read_text()
        except OSError:
            continue  # It has exited.
        if f"search {namespace}.svc" in resolver:
            yield process


def code_blocks(section, language, page="docs/guides/kubernetes.md"):
    """The code blocks in a section of a page of the manual."""
    text = Path("/untorn", page).read_text().split(f"\n## {section}\n")[1].split("\n## ")[0]
    blocks = re.findall(rf"^```{language}\n(.*?)^```", text, re.M | re.S)
    assert blocks, f"the section {section} has no {language} block"
    return blocks


def secret(name, password=servers.PASSWORD):
    sh(f"kubectl create secret generic {name} --from-literal=password={password} --from-file=ca.crt "
       "--dry-run=client --output yaml | kubectl apply --filename -", quiet=True)


def url_secret(name, password=servers.PASSWORD):
    """Stores an administrator's URL, and returns the entry of `init` that refers to it."""
    url = f"postgres://admin:{password}@{name}.example/app?sslmode=verify-full"
    sh(f"kubectl create secret generic {name} --from-literal=url='{url}' "
       "--dry-run=client --output yaml | kubectl apply --filename -", quiet=True)
    return {"name": name, "urlSecret": {"name": name, "key": "url"}}


def access(name, user):
    """The keys with which the chart's values name a server."""
    return {"url": f"postgres://{user}@{name}.example:5432/app?sslmode=verify-full",
            "passwordSecret": {"name": name, "key": "password"}, "caSecret": {"name": name, "key": "ca.crt"}}


def write_values(*sources, tag="current", key="servers", config=None, removed=(), **values):
    def entry(name):
        return {"name": name, "publication": "untorn", "slot": f"untorn_{name[-1]}", **access(name, "replicator")}

    entries = [entry(name) for name in sources]
    if removed:
        values["removedSources"] = [entry(name) for name in removed]
    config = {**(config or {})}
    config["source"] = {"kind": "postgres", key: entries, **config.get("source", {})}
    values |= {"image": {"repository": "registry.example/untorn", "tag": tag}, "config": config}
    Path("values.yaml").write_text(yaml.safe_dump(values))


def create_namespace(name):
    sh(f"kubectl create namespace {name}; kubectl label namespace {name} pod-security.kubernetes.io/enforce=restricted; "
       f"kubectl config set-context --current --namespace {name}; "
       "kubectl wait --for create serviceaccount/default", quiet=True)


class Trial:
    def __init__(self, name):
        os.chdir(tempfile.mkdtemp())
        shutil.copytree("/untorn/helm", "helm")
        shutil.copy("/input/tls/ca.crt", ".")
        create_namespace(name)
        self.name, self.servers, self.sources, self.threads = name, [], [], []
        self.reports, self.reads = None, 0

    def add(self, server, with_secret=True):
        self.servers.append(server)
        if with_secret:
            secret(server.name)
        return server

    def start_two_sources(self, by_hand=True):
        a = self.add(servers.source("shard-a", 0, 1000, by_hand), with_secret=by_hand)
        b = self.add(servers.source("shard-b", 100, 1000, by_hand), with_secret=by_hand)
        self.start_transfers((a, 0), (b, 100))
        return a, b

    def start_transfers(self, *sides):
        self.sources = list(dict.fromkeys(server for server, _ in sides))
        self.transfers = servers.Transfers(*sides)
        self.writer = servers.Repeat(self.transfers, 0.05)
        self.threads += [self.writer, servers.Repeat(self.read, 0.1 if self.reports else 1)]

    def read(self):
        """Returns the replica's accounts after checking their sum, or None if it serves no reads."""
        accounts = self.reports.accounts() if self.reports else self.scan()
        # A PostgreSQL replica is empty until its first copy is complete.
        if accounts is None or (self.reports and not accounts and not self.reads):
            return None
        assert sum(accounts.values()) == servers.TOTAL, f"a torn read: the sum is {sum(accounts.values())}: {accounts}"
        self.reads += 1
        return accounts

    def scan(self):
        # `kubectl exec` would take several times the CPU of the scan.
        for process in daemons(self.name):
            command = f"nsenter --target {process} --net /proc/{process}/root/untorn scan --table public.accounts"
            result = subprocess.run(command.split(), capture_output=True, text=True, timeout=PATIENCE)
            if result.returncode == 0:
                return {int(row["id"]): int(row["balance"]) for row in map(json.loads, result.stdout.splitlines())}
        return None

    def check_threads(self):
        for thread in self.threads:
            if thread.error:
                raise thread.error

    def until(self, what, condition, patience=PATIENCE):
        deadline = time.monotonic() + patience
        while not (result := condition()):
            self.check_threads()
            assert time.monotonic() < deadline, f"gave up waiting until {what}"
            time.sleep(0.5)
        self.check_threads()
        say(what)
        return result

    def replicates(self):
        """Waits until reads change under transfers, and then until they equal the paused sources."""
        seen = set()

        def changes():
            if accounts := self.read():
                seen.add(frozenset(accounts.items()))
            return len(seen) >= 3

        self.until("transfers arrive", changes)
        with self.writer.turn:
            expected = {key: value for source in self.sources for key, value in source.accounts().items()}
            self.until("the replica equals the sources", lambda: self.read() == expected)

    def restarts(self):
        """Each container's identity, which changes when it restarts."""
        return {(pod["metadata"]["name"], container["name"]): container.get("containerID")
                for pod in get("pods")["items"] if pod["status"]["phase"] == "Running"
                for container in pod["status"]["containerStatuses"]}

    def has_no_slots(self):
        slots = {server.name: server.slots() for server in self.servers}
        assert not any(slots.values()), f"slots remain: {slots}"

    def has_no_traces(self):
        traces = {server.name: server.traces() for server in self.servers}
        assert not any(traces.values()), f"untorn has left: {traces}"

    def uninstall(self):
        sh("helm uninstall untorn")
        self.has_no_slots()

    def describe(self):
        print(sh("kubectl get pods,jobs,pvc; kubectl events --types Warning | tail -n 15; "
                 "for pod in $(kubectl get pods --output name); do echo \"== $pod\"; "
                 "kubectl logs --all-containers --tail 15 $pod || true; "
                 "kubectl exec $pod -c untorn -- /untorn status || true; done", fails=None, quiet=True))

    def close(self):
        for thread in self.threads:
            thread.stop()
        sh(f"kubectl uncordon node; kubectl delete statefulsets,jobs,pods --all --grace-period 1; "
           f"kubectl delete namespace {self.name} --wait=false", quiet=True)
        for server in self.servers:
            server.remove()
