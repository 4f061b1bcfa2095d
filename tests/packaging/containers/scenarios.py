"""The scenarios of tests/packaging/cluster. Each runs under transfers, and fails at a read whose sum is wrong."""

import os
import re
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import servers
import yaml
from trial import Trial, access, code_blocks, create_namespace, daemons, get, say, secret, sh, url_secret, write_values

BOTH = "shard-a", "shard-b"
INSTALL = "helm install untorn ./helm -f values.yaml"
UPGRADE = "helm upgrade untorn ./helm -f values.yaml"
AWAIT_POD = ("kubectl wait --for create pod/untorn-0 --timeout 5m; "
             "kubectl wait --for jsonpath=.status.phase=Running pod/untorn-0 --timeout 5m")
REPORTS = {"replica": {"kind": "postgres", "servers": [{"name": "reports", **access("reports", "untorn")}]}}
# The default requests of several pods would not fit a node with two cores.
SMALL = {"resources": {"requests": {"cpu": "100m", "memory": "256Mi"}, "limits": {"memory": "2Gi"}}}


def run_as_written(section):
    """Runs the commands in a section of the Kubernetes guide, and returns their output."""
    commands = "".join(code_blocks(section, "sh")).replace("\\\n", "").splitlines()
    return "".join(sh(command.replace("…", servers.PASSWORD)) for command in commands)


def assert_shown(section, output):
    """Checks that `output` has each line that the section shows, where … stands for any text."""
    for line in "".join(code_blocks(section, "text")).splitlines():
        pattern = ".*".join(re.escape(part) for part in line.split("…"))
        assert re.search(f"^{pattern} *$", output, re.M), f"the guide shows {line!r}, but the output is:\n{output}"


def kill(pod):
    """Ends a pod's daemon as the kernel would, without a drain."""
    container, = (status for status in get(f"pod {pod}")["status"]["containerStatuses"] if status["name"] == "untorn")
    sh(f"ctr --namespace k8s.io tasks kill --signal KILL {container['containerID'].split('/')[-1]}")


def manual(trial):
    """The commands and values of the Kubernetes guide, as written."""
    trial.reports = trial.add(servers.administered("reports"), with_secret=False)
    a = trial.add(servers.source("shard-a", 0, 1000, by_hand=False), with_secret=False)
    a.sql("INSERT INTO accounts SELECT id + 100, balance FROM accounts")
    trial.start_transfers((a, 0), (a, 100))
    values = code_blocks("Install", "yaml")[0]
    Path("values.yaml").write_text(values)
    assert_shown("Install", run_as_written("Install"))
    trial.replicates()
    pod = get("pod untorn-0")["spec"]
    assert not re.search(r"'(shard-a|reports)'", str(pod)), f"the pod refers to an administrator's Secret: {pod}"

    b = trial.add(servers.source("shard-b", 200, 0, by_hand=False), with_secret=False)
    values = yaml.safe_load(values)
    values["init"]["sources"].append(url_secret("shard-b"))
    Path("values.yaml").write_text(yaml.safe_dump(values))
    run_as_written("Upgrade")
    trial.sources.append(b)
    trial.replicates()
    for source in a, b:
        source.sql("CREATE VIEW total AS SELECT sum(balance) FROM accounts")
    trial.until("the schema follows", lambda: trial.reports.sql("SELECT 1 FROM pg_views WHERE viewname = 'total'"))

    run_as_written("Uninstall")
    trial.has_no_traces()
    assert trial.read(), "the replica has lost its rows"
    trial.until("nothing is left", lambda: not get("pods,pvc,statefulsets,jobs,roles")["items"])


def init(trial):
    """`untorn init` with a wrong password, a killed job, a standby without volumes, a removed source and a lost Secret."""
    trial.reports = trial.add(servers.administered("reports"), with_secret=False)
    a, _ = trial.start_two_sources(by_hand=False)
    c = trial.add(servers.source("shard-c", 200, 0, by_hand=False), with_secret=False)
    c.sql("DELETE FROM accounts")
    values = {"image": {"repository": "registry.example/untorn"}, "applier": {"replicas": 2, **SMALL},
              "config": {"replica": {"staging": "log"}},
              "init": {"sources": [url_secret(name) for name in (*BOTH, "shard-c")],
                       "replica": url_secret("reports", password="wrong")}}
    Path("values.yaml").write_text(yaml.safe_dump(values))
    sh(INSTALL, fails=True)
    assert "password authentication failed" in sh("kubectl logs job/untorn-init")
    trial.has_no_traces()

    url_secret("reports")
    # The job waits for this table, after it has created the roles.
    a.sql("CREATE TABLE keyless (a int)")
    with closing(a.connect()) as reader, ThreadPoolExecutor() as pool:
        reader.cursor().execute("BEGIN; TABLE keyless")
        upgrade = pool.submit(sh, f"{UPGRADE} --wait")
        trial.until("the job has begun", a.traces)
        running, = get("pods --field-selector status.phase=Running")["items"]
        kill(running["metadata"]["name"])
        reader.close()
        upgrade.result()
    trial.replicates()
    assert not get("pvc")["items"]
    kill("untorn-0")
    trial.replicates()

    trial.until("the third slot exists", c.slots)
    values["init"]["sources"].pop()
    Path("values.yaml").write_text(yaml.safe_dump(values))
    sh(UPGRADE, fails=True)
    assert "lacks the source shard-c" in sh("kubectl logs job/untorn-init")
    values["init"] |= yaml.safe_load(code_blocks("Remove a source", "yaml")[0])["init"]
    Path("values.yaml").write_text(yaml.safe_dump(values))
    sh(f"{UPGRADE} --wait")
    trial.replicates()
    assert not c.traces(), sh("kubectl logs job/untorn-remove")

    sh(f"kubectl delete secret untorn-init; kubectl delete pods --selector app.kubernetes.io/component=applier; {UPGRADE} --wait")
    trial.replicates()

    sh(f"helm uninstall untorn --no-hooks; {INSTALL} --wait")
    trial.replicates()
    run_as_written("Uninstall")
    trial.has_no_traces()


def changes(trial):
    """A release of the last chart gets an operator's Secrets and a shard, and is rolled back."""
    trial.reports = trial.add(servers.administered("reports"), with_secret=False)
    trial.start_two_sources(by_hand=False)
    c = trial.add(servers.source("shard-c", 200, 0, by_hand=False), with_secret=False)
    c.sql("DELETE FROM accounts")
    commit = "35bbff4"
    tag = commit if commit in sh("ctr --namespace k8s.io images list --quiet", quiet=True) else "current"
    given = {"image": {"repository": "registry.example/untorn", "tag": tag},
             "init": {"sources": [url_secret(name) for name in BOTH], "replica": url_secret("reports")}}
    Path("values.yaml").write_text(yaml.safe_dump(given))
    sh(f"helm install untorn /input/released/{commit}/helm -f values.yaml --wait")
    trial.replicates()
    sh(f"{UPGRADE} --set image.tag=current --wait")
    trial.replicates()
    assert "copying" not in sh("kubectl logs untorn-0")

    sh("kubectl create secret generic authority --from-file=ca.crt; kubectl create secret generic superuser "
       f"--from-literal=username=admin --from-literal=password={servers.PASSWORD} --from-literal=host=reports.example")
    given["image"]["tag"] = "current"
    given["init"]["sources"].append(url_secret("shard-c"))
    given["init"]["replica"] = {"name": "reports", "database": "app", "caSecret": {"name": "authority", "key": "ca.crt"},
                                "secret": {"name": "superuser", "keys": {"host": "host", "user": "username", "password": "password"}}}
    Path("values.yaml").write_text(yaml.safe_dump(given))
    sh(f"{UPGRADE} --wait")
    trial.until("the third slot exists", c.slots)
    trial.replicates()
    sh("helm rollback untorn --wait")
    trial.until("its slot is gone", lambda: not c.slots())
    trial.replicates()
    sh("kubectl exec untorn-0 -- /untorn status --wait --timeout 2m")
    trial.uninstall()


def standalone(trial):
    """One pod with a PostgreSQL replica: lost pods, a rollback, a new password and a pause."""
    trial.reports = trial.add(servers.replica())
    a, _ = trial.start_two_sources()
    write_values(*BOTH, config=REPORTS)
    sh(f"{INSTALL} --wait")
    trial.replicates()
    sh("kubectl delete pod untorn-0")
    trial.replicates()
    kill("untorn-0")
    trial.replicates()

    sh(f"{UPGRADE} --set config.memory_budget=256MiB --wait")
    trial.replicates()
    sh("helm rollback untorn --wait")
    trial.replicates()

    before = trial.restarts()
    secret("shard-a", "rotated")
    a.sql("ALTER ROLE replicator PASSWORD 'rotated'")
    ended = a.sql("SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE usename = 'replicator'")
    assert ended, "untorn had no session"
    trial.replicates()
    assert trial.restarts() == before, "the new password needed a restart"

    sh(f"{UPGRADE} --set paused=true")
    trial.until("no pod runs", lambda: not get("pods")["items"])
    assert a.slots() == ["untorn_a"]
    sh(f"{UPGRADE} --wait")
    trial.replicates()
    sh("helm test untorn --logs; kubectl exec untorn-0 -- /untorn verify")
    trial.uninstall()


def add_and_remove_a_source(trial, **values):
    # Its accounts are empty, so that the sum is the same with and without them.
    c = trial.add(servers.source("shard-c", 200, 0))
    write_values(*BOTH, "shard-c", **values)
    sh(f"{UPGRADE} --wait")
    trial.sources.append(c)
    trial.replicates()
    write_values(*BOTH, **values)
    sh(f"{UPGRADE} --wait", fails=True)
    write_values(*BOTH, removed=["shard-c"], **values)
    sh(f"{UPGRADE} --wait")
    trial.sources.remove(c)
    trial.replicates()
    trial.until("its slot is gone", lambda: not c.slots())


def sources(trial):
    """A source is added, and removed only by an upgrade that names it."""
    trial.start_two_sources()
    write_values(*BOTH)
    sh(f"{INSTALL} --wait")
    trial.replicates()
    add_and_remove_a_source(trial)
    trial.uninstall()


def sidecar(trial):
    """The example chart, with its own values."""
    trial.start_two_sources(by_hand=False)
    for name in BOTH:
        url_secret(name)
    chart = "helm/examples/replica-with-sidecar"
    sh(f"helm dependency build {chart}; helm install untorn {chart} --wait")
    trial.replicates()
    sh("helm test untorn --logs; kubectl delete pod untorn-0")
    trial.replicates()
    mistake = f"helm upgrade untorn {chart} --set 'untorn.config.source.exclude={{public.*_log_*}}' --wait"
    sh(mistake, fails=True)
    sh(f"{mistake} --no-hooks")
    trial.until("the sidecar reports it", lambda: "cannot run" in sh(
        "kubectl exec untorn-0 -c untorn -- /untorn status", fails=None, quiet=True))
    assert all(status["ready"] for status in get("pod untorn-0")["status"]["containerStatuses"])
    sh(f"helm upgrade untorn {chart} --reset-values --wait")
    trial.replicates()
    sh(f"helm upgrade untorn {chart} --set untorn.config.memory_budget=256MiB --wait; helm rollback untorn --wait")
    trial.replicates()
    run_as_written("Uninstall")
    sh("kubectl delete pvc -l app=untorn")
    trial.has_no_traces()
    trial.until("nothing is left", lambda: not get("pods,pvc,statefulsets,jobs")["items"])


def tablets(trial):
    """Tablet servers with mutual TLS."""
    trial.start_two_sources()
    for name in "applier", "tablets":
        sh(f"kubectl create secret generic {name}-tls --type kubernetes.io/tls --from-file=ca.crt "
           f"--from-file=tls.crt=/input/tls/{name}.crt --from-file=tls.key=/input/tls/{name}.key")
    tls = yaml.safe_load(code_blocks("Network and TLS", "yaml", "helm/README.md")[0])
    write_values(*BOTH, shape="tablets", tabletServers={"replicas": 2, **SMALL}, **tls)
    sh(f"{INSTALL} --wait")
    trial.replicates()
    sh("kubectl delete pod untorn-tablet-1")
    trial.replicates()
    sh("kubectl delete pods --all")
    trial.replicates()
    sh(f"{UPGRADE} --set tabletServers.wal_retention=512MiB --set config.memory_budget=256MiB --wait")
    trial.replicates()
    sh("helm test untorn --logs")
    trial.uninstall()


def standby(trial):
    """Two appliers with the transaction log in PostgreSQL, and the Service that follows the leader."""
    trial.start_two_sources()
    trial.add(servers.log())
    values = dict(shape="tablets", tabletServers={"replicas": 2, "insecure": True, **SMALL}, service={"leader": True},
                  applier={"replicas": 2, **SMALL}, config={"log": {"kind": "postgres", **access("log", "untorn")}})
    write_values(*BOTH, **values)
    sh(f"{INSTALL} --wait")
    trial.replicates()

    def leader():
        slices = get("endpointslices --selector kubernetes.io/service-name=untorn-leader")["items"]
        pods = [endpoint["targetRef"]["name"] for part in slices for endpoint in part["endpoints"] or []]
        return len(pods) == 1 and pods[0]

    first = trial.until("the Service has a leader", leader)
    sh(f"kubectl delete pod {first}")
    trial.replicates()
    second = trial.until("the Service leads to the other pod", lambda: (pod := leader()) != first and pod)
    sh("kubectl exec service/untorn-leader -- /untorn verify; kubectl rollout status statefulset/untorn")
    kill(second)
    trial.replicates()
    add_and_remove_a_source(trial, **values)
    sh("helm test untorn --logs")
    trial.uninstall()


def diskless(trial):
    """Two appliers without volumes, whose state is on the server of their PostgreSQL replica."""
    trial.reports = trial.add(servers.replica())
    trial.reports.sql("GRANT CREATE ON DATABASE app TO untorn")
    trial.start_two_sources()
    config = {"replica": {**REPORTS["replica"], "staging": "log"}, "log": {"kind": "postgres", **access("reports", "untorn")}}
    values = dict(service={"leader": True}, applier={"replicas": 2, **SMALL}, config=config)
    write_values(*BOTH, **values)
    sh(f"{INSTALL} --wait")
    trial.replicates()
    assert not get("pvc")["items"]
    for pod in "untorn-0", "untorn-1":
        kill(pod)
        trial.replicates()
    sh("kubectl delete pods --all")
    trial.replicates()

    c = trial.add(servers.source("shard-c", 200, 0))
    c.sql("DELETE FROM accounts")
    for names in (*BOTH, "shard-c"), BOTH:
        write_values(*names, **values)
        sh(f"{UPGRADE} --wait; kubectl rollout status statefulset/untorn")
        trial.until("its slot follows", lambda: bool(c.slots()) == ("shard-c" in names))
        trial.replicates()
    trial.uninstall()


def upgrade(trial):
    """From each released chart, with the values file and with --reuse-values."""
    trial.start_two_sources()
    for chart in sorted(Path("/input/released").glob("*/helm")):
        commit = chart.parent.name
        has_program = commit in sh("ctr --namespace k8s.io images list --quiet", quiet=True)
        if not has_program:
            say(f"without --released, the chart of {commit} runs the current program")
        for how in "-f values.yaml", "--reuse-values --set image.tag=current":
            write_values(*BOTH, key="tablets", tag=commit if has_program else "current")
            sh(f"helm install untorn {chart} -f values.yaml --wait")
            trial.replicates()
            write_values(*BOTH, key="tablets")
            sh(f"helm upgrade untorn ./helm {how} --wait")
            trial.replicates()
            if how.startswith("-f"):
                sh("helm rollback untorn")
                if has_program and commit in ("a3343b6", "cfca353"):
                    # Version 0.1.0 refuses the newer storage format, and must leave it intact.
                    trial.until("the released program exits", lambda: any(
                        status["image"].endswith(commit) and status["restartCount"]
                        for pod in get("pods")["items"] for status in pod["status"].get("containerStatuses", [])))
                sh(f"{UPGRADE} --wait")
                trial.replicates()
            run_as_written("Uninstall")
            trial.has_no_slots()


def mistakes(trial):
    """Wrong values, a missing Secret, the wrong namespace, and a source that is down."""
    a, b = trial.start_two_sources()
    write_values(*BOTH)
    assert "memory_budget" in sh(f"{INSTALL} --set config.memory_budget=plenty", fails=True)

    sh(f"kubectl delete secret shard-b; {INSTALL}")
    trial.until("an event names the Secret", lambda: '"shard-b" not found' in sh("kubectl events", quiet=True))
    run_as_written("Uninstall")
    secret("shard-b")

    sh(INSTALL)
    trial.until("the first slot exists", lambda: a.slots() or b.slots())
    run_as_written("Uninstall")
    trial.has_no_slots()

    sh(f"{INSTALL} --wait")
    trial.replicates()
    create_namespace("wrong")
    for name in BOTH:
        secret(name)
    sh(f"{INSTALL} --rollback-on-failure --timeout 30s", fails=True)
    sh(f"{INSTALL}; {AWAIT_POD}")
    sh("helm test untorn --logs", fails=True)
    sh(f"helm uninstall untorn; kubectl config set-context --current --namespace {trial.name}")
    trial.replicates()

    with trial.writer.turn:
        b.stop()
        sh("helm uninstall untorn", fails=True)
        assert "shard-b" in sh("kubectl logs job/untorn-drop-slots")
        b.start()
    assert (a.slots(), b.slots()) == (["untorn_a"], ["untorn_b"])
    sh(f"{INSTALL} --wait")
    trial.replicates()
    trial.uninstall()


def drain(trial):
    """The node is drained during the first copy."""
    a, _ = trial.start_two_sources()
    a.sql("CREATE TABLE filler AS SELECT n AS id, repeat('x', 1000) AS text FROM generate_series(1, 5000) n; "
          "ALTER TABLE filler ADD PRIMARY KEY (id); ALTER PUBLICATION untorn ADD TABLE filler")
    write_values(*BOTH)
    sh(f"{INSTALL} --set config.source.copy_rate=1KiB")
    trial.until("the copy runs", lambda: a.sql(
        "SELECT 1 FROM pg_stat_activity WHERE usename = 'replicator' AND query LIKE 'COPY%filler%'"))
    sh(f"kubectl drain node --timeout 4m; {UPGRADE}; kubectl uncordon node")
    trial.replicates()
    sh("kubectl exec untorn-0 -- /untorn status --wait --timeout 5m; kubectl exec untorn-0 -- /untorn verify")
    trial.uninstall()


def memory(trial):
    """With default values, a copy of 10 million rows and a transaction of 1 GB fit the memory limit."""
    a, _ = trial.start_two_sources()
    a.sql("CREATE TABLE events (id bigint PRIMARY KEY, text text); ALTER PUBLICATION untorn ADD TABLE events; "
          "INSERT INTO events SELECT n, md5(n::text) FROM generate_series(1, 10000000) n")
    write_values(*BOTH)
    sh(f"{INSTALL}; {AWAIT_POD}")
    before = trial.restarts()

    def has_caught_up(what):
        sh("kubectl exec untorn-0 -- /untorn status --wait --timeout 19m")
        assert trial.restarts() == before, "the container was restarted"
        process, = daemons(trial.name)
        peak = int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process}/status").read_text())[1])
        limit = get("pod untorn-0")["spec"]["containers"][0]["resources"]["limits"]["memory"]
        say(f"after {what}: at most {peak // 1024} MiB were resident, and the limit is {limit}")

    has_caught_up("the copy")
    a.sql("INSERT INTO events SELECT -n, repeat(md5(n::text), 32) FROM generate_series(1, 1000000) n")
    has_caught_up("the transaction")
    rows = int(sh("kubectl exec untorn-0 -- /untorn scan --table public.events | wc -l"))
    assert rows == 11_000_000, rows
    trial.replicates()
    has_caught_up("a scan of every row")
    trial.uninstall()


def shell(trial):
    trial.reports = trial.add(servers.administered("reports"), with_secret=False)
    for number, name in enumerate(BOTH):
        trial.add(servers.source(name, 100 * number, 1000, by_hand=False), with_secret=False)
    print(f"This directory has a copy of the chart, and ca.crt. The image is in the guide's registry.\n"
          f"Every password is {servers.PASSWORD}. The servers:")
    for server in trial.servers:
        print(f"  {server.name}.example: psql -h {server.directory} -U postgres app")
    os.execvp("bash", ["bash"])


def main(names):
    default = [manual, init, changes, standalone, sources, sidecar, tablets, standby, diskless, upgrade, mistakes, drain]
    known = {scenario.__name__: scenario for scenario in [*default, memory]}
    if "--shell" in names:
        shell(Trial("shell"))
    if unknown := set(names) - set(known):
        sys.exit(f"no scenario {', '.join(unknown)}; there are: {', '.join(known)}")
    results = {}
    for scenario in [known[name] for name in dict.fromkeys(names)] or default:
        name = scenario.__name__
        say(f"== {name}: {scenario.__doc__}")
        trial = Trial(name)
        try:
            scenario(trial)
            trial.check_threads()
            results[name] = f"passed, with {trial.transfers.count} transfers and {trial.reads} summed reads"
        except Exception:
            traceback.print_exc(file=sys.stdout)
            trial.describe()
            results[name] = "failed"
        say(f"== {name}: {results[name]}")
        trial.close()
    failed = [name for name, result in results.items() if result == "failed"]
    print(f"{len(results) - len(failed)} passed, {len(failed)} failed", *failed)
    sys.exit(bool(failed))


if __name__ == "__main__":
    main(sys.argv[1:])
