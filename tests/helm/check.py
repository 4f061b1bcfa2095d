"""Renders the chart with the real Helm engine and checks the output.

    check.py CHART UNTORN      UNTORN is the binary that checks each rendered configuration

Every file in accepted/ must produce no lint messages, manifests that are valid for Kubernetes or
the Prometheus operator, pods that meet the security policy, probes on served ports, and
configurations that pass `untorn check`. Every file in refused/ must be rejected with the message in
its first line, without revealing its password. Prints one line per case, then `N passed, N failed`.
"""

import copy
import functools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import helm_python as helm
import kubernetes_validate
import yaml
from cloudcoil.models.prometheus_operator import v1 as operator

# The validator would otherwise parse all of Kubernetes' definitions again for each manifest.
kubernetes_validate.utils.schema_contents = functools.cache(kubernetes_validate.utils.schema_contents)

HERE = Path(__file__).parent
# The DNS Service's port, and the port of its pods on OpenShift.
DNS = [53, 53, 5353, 5353]
KUBERNETES = ["1.29", "1.34"]
OPERATOR = {"ServiceMonitor": operator.ServiceMonitor, "PodMonitor": operator.PodMonitor,
            "PrometheusRule": operator.PrometheusRule}
# The manifests that have passed the validation by Kubernetes' schemas.
VALID = []
# The password in every refused case that has one.
PASSWORD = "hunter2"
# An API that every cluster has, but that `helm template` does not report.
JOBS = "batch/v1/Job"
OPENSHIFT = "security.openshift.io/v1"


def pair():
    """Returns a self-signed certificate and its key, for configurations that need such files."""
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes",
               "-subj", "/CN=untorn", "-addext", "subjectAltName=DNS:admin.untorn", "-days", "2", "-keyout", "/dev/stdout"]
    text = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    key, certificate = re.search(r"(-+BEGIN PRIVATE KEY.*?END PRIVATE KEY-+\n).*?(-+BEGIN CERTIFICATE.*)", text, re.S).groups()
    return {"tls.crt": certificate, "tls.key": key, "ca.crt": certificate}


PAIR = pair()
# The contents of the Secret files that untorn parses at startup.
FILES = PAIR | {"users": '"grafana" "SCRAM-SHA-256$4096:c2FsdA==${0}:{0}"'.format("A" * 43 + "=")}


# What `untorn init` stores in its Secret, without and with a PostgreSQL replica.
INITIALIZED = """data_dir = "/var/lib/untorn/data"
source.kind = "postgres"
[[source.servers]]
name = "a"
url = "postgres://untorn_reader@a.example/app?sslmode=verify-full"
password_file = "untorn_reader.password"
publication = "untorn"
slot = "untorn_a"
"""
INITIALIZED_REPLICA = INITIALIZED + """[replica]
kind = "postgres"
follow_schema = true
staging = "log"
servers = [{ name = "b", url = "postgres://untorn_writer@b.example/app?sslmode=verify-full", password_file = "untorn_reader.password" }]
[log]
kind = "postgres"
url = "postgres://untorn_writer@b.example/untorn_log?sslmode=verify-full"
password_file = "untorn_reader.password"
"""


def in_cluster(chart, home, *kinds):
    """Copies the chart, patched as if its cluster had these APIs. There is no real cluster."""
    shutil.copytree(chart, home, ignore=shutil.ignore_patterns("examples"))
    for template in home.glob("templates/**/*.*"):
        text = template.read_text()
        for kind in kinds:
            text = text.replace(f'.Capabilities.APIVersions.Has "{kind}"', "true")
        template.write_text(text)
    return home


def pod_of(manifest):
    """Returns the pod spec of a manifest."""
    return manifest["spec"] if manifest["kind"] == "Pod" else manifest["spec"]["template"]["spec"]


def metadata_of(manifest):
    """Returns the pod metadata of a manifest."""
    return manifest["metadata"] if manifest["kind"] == "Pod" else manifest["spec"]["template"]["metadata"]


def manifests(rendered):
    """Every manifest of a rendered chart, with the file that it comes from."""
    for path, text in sorted(rendered.items()):
        if path.endswith((".yaml", ".yml")):
            for document in yaml.load_all(text, yaml.CSafeLoader):
                if document:
                    yield path, document


def valid(path, manifest):
    """Validates a manifest against the schema of its kind. Unknown keys are errors."""
    kind = manifest["kind"]
    if manifest["apiVersion"].startswith("monitoring.coreos.com/"):
        OPERATOR[kind].model_validate(manifest, extra="forbid")
        return
    # Most cases render the same manifests.
    if manifest in VALID:
        return
    for version in KUBERNETES:
        try:
            kubernetes_validate.validate(manifest, version, strict=True)
        except kubernetes_validate.ValidationError as error:
            raise AssertionError(f"{path}: {kind} by Kubernetes {version}: {error.message}") from error
    VALID.append(copy.deepcopy(manifest))


def pod_policy(manifest):
    """Checks that a pod meets a restrictive security policy, and that its volumes exist."""
    spec = pod_of(manifest)
    pod = spec["securityContext"]
    assert spec["automountServiceAccountToken"] is False, "a service account token is mounted"
    assert pod["runAsNonRoot"] and pod["seccompProfile"] == {"type": "RuntimeDefault"}, pod
    assert not any(spec.get(key) for key in ("hostNetwork", "hostPID", "hostIPC")), "shares a host namespace"
    volumes = [volume["name"] for volume in spec["volumes"]]
    volumes += [claim["metadata"]["name"] for claim in manifest["spec"].get("volumeClaimTemplates", [])]
    assert len(set(volumes)) == len(volumes), f"duplicate volume name: {volumes}"
    for container in spec["containers"]:
        security = container["securityContext"]
        assert security["allowPrivilegeEscalation"] is False, container["name"]
        assert security["readOnlyRootFilesystem"] is True, container["name"]
        assert security["capabilities"] == {"drop": ["ALL"]}, container["name"]
        assert "memory" in container["resources"]["limits"] and "cpu" in container["resources"]["requests"]
        for mount in container["volumeMounts"]:
            assert mount["name"] in volumes, f"{mount['name']} is mounted but is not a volume"
        for variable in container.get("env", []):
            assert "valueFrom" in variable or not re.search("PASSWORD(?!_FILE)", variable["name"]), variable


def probes_reach(container, config):
    """Checks that every probe uses a port that the container serves on all interfaces."""
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    host, port = config["metrics"]["listen"].rsplit(":", 1)
    for kind in ("startupProbe", "livenessProbe", "readinessProbe"):
        if probe := container.get(kind):
            get = probe["httpGet"]
            assert host == "0.0.0.0" and ports[get["port"]] == int(port), f"{kind} uses a port that is not served"
            assert get["path"] in ("/livez", "/readyz"), get
            assert kind == "readinessProbe" or get["path"] == "/livez", f"{kind} would restart a healthy but unready pod"


def environment_of(container):
    """Returns a container's variables, as Kubernetes expands them."""
    given = {variable["name"]: variable.get("value", "r-tablet-0") for variable in container.get("env", [])}
    return {name: value.replace("$$", "$") for name, value in given.items()}


def variables(value, name):
    """Yields the variables that stand for a value of the configuration."""
    if isinstance(value, dict) or isinstance(value, list) and value and isinstance(value[0], dict):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from variables(inner, f"{name}__{key}".upper())
    elif isinstance(value, list):
        if value:
            yield name, ",".join(value)
    else:
        yield name, value if isinstance(value, str) else json.dumps(value)


def only_jobs_administer(jobs, others):
    """Checks that only the jobs of `init` get the administrators' Secrets, and the right to change untorn's."""
    for job in jobs:
        pod = pod_of(job)
        (container,) = pod["containers"]
        secret = container["args"][container["args"].index("--secret") + 1]
        (role,) = (m for m in others if m["kind"] == "Role" and m["metadata"]["name"] == pod["serviceAccountName"])
        assert [rule["resourceNames"] for rule in role["rules"]] == [[secret]], role
        assert set(job["metadata"]["annotations"]["helm.sh/hook"].split(",")) <= set(role["metadata"]["annotations"]["helm.sh/hook"].split(","))
        logins = {one["name"]: one for one in container["env"] if "ADMINISTRATOR" in one["name"]}
        assert re.findall(r"ADMINISTRATOR\w+", " ".join(container["args"])) == list(logins) != [], container["args"]
        urls = {name: one["valueFrom"]["secretKeyRef"]["name"] for name, one in logins.items() if "valueFrom" in one}
        for other in (pod_of(m) for m in others if m["kind"] in ("StatefulSet", "Job", "Pod")):
            assert other.get("serviceAccountName") != pod["serviceAccountName"]
            assert not any(repr(name) in str(other) for name in urls.values()), other


def configuration(container, manifest, config_maps, untorn, serves):
    """Runs `untorn check` on the container's configuration. `serves` also tests its probes."""
    spec = pod_of(manifest)
    volumes = {volume["name"]: volume for volume in spec["volumes"]}
    command, file = container["args"][0], container["args"][container["args"].index("--config") + 1]
    with tempfile.TemporaryDirectory() as directory:
        here = Path(directory)
        config = None
        for mount in container["volumeMounts"]:
            volume = volumes.get(mount["name"], {})
            if "configMap" in volume or "downwardAPI" in volume:
                data = config_maps[volume["configMap"]["name"]] if "configMap" in volume else {
                    "untorn.toml": metadata_of(manifest)["annotations"]["untorn/toml"]}
                text = data[mount.get("subPath") or Path(file).name]
                config = tomllib.loads(text)
                text = text.replace("/etc/untorn/", f"{here}/").replace("/var/lib/untorn/", f"{here}/")
                (here / "untorn.toml").write_text(text)
            elif mount["mountPath"] == str(Path(file).parent):
                # The variables must say what the ConfigMap shows.
                (shown,) = (data["untorn.toml"] for data in config_maps.values() if "untorn.toml" in data)
                config = tomllib.loads(shown)
                assert dict(variables(config, "UNTORN")).items() <= environment_of(container).items(), container["env"]
                has_replica = config.get("replica", {}).get("kind") == "postgres"
                (here / "untorn.toml").write_text(INITIALIZED_REPLICA if has_replica else INITIALIZED)
                (here / "untorn_reader.password").write_text("a secret")
            secrets = [source["secret"] for source in volume.get("projected", {}).get("sources", []) if "secret" in source]
            files = [item["path"] for secret in secrets for item in secret.get("items", [{"path": name} for name in PAIR])]
            assert len(set(files)) == len(files), f"a file is mounted twice: {files}"
            for name in files:
                secret = here / Path(mount["mountPath"]).relative_to("/etc/untorn") / name
                secret.parent.mkdir(parents=True, exist_ok=True)
                secret.write_text(FILES.get(secret.name, "a secret"))
        assert config, f"{container['name']} has no configuration"
        environment = {"PATH": os.environ["PATH"]}
        for name, value in environment_of(container).items():
            environment[name] = value.replace("/etc/untorn/", f"{here}/")
        check = [untorn, "check", "--config", str(here / "untorn.toml")]
        # Override the container's directories and ports with local ones.
        overrides = {"UNTORN__DATA_DIR": str(here / "data")}
        listeners = [(section, "listen") for section in ("admin", "metrics", "leader", "tablet", "console")]
        for section, key in listeners + [("console", "http")]:
            if key in config.get(section, {}):
                host = config[section][key].rsplit(":", 1)[0]
                overrides[f"UNTORN__{section}__{key}".upper()] = f"{host}:0"
        checked = subprocess.run(check, env=environment | overrides, capture_output=True, text=True)
        assert checked.returncode == 0, f"{container['name']}: {checked.stdout}{checked.stderr}"
        if manifest["kind"] == "StatefulSet":
            probes_reach(container, config)
        if serves and manifest["kind"] == "StatefulSet":
            probes_answer(container, command, here, environment, untorn)


def probes_answer(container, command, here, environment, untorn):
    """Checks that the real binary responds to each probe on a non-loopback address."""
    import socket
    import time
    import urllib.request

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        # Nothing is sent. This only finds the machine's non-loopback address.
        probe.connect(("192.0.2.1", 9))
        address = probe.getsockname()[0]
    free = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
    ports = [taken.getsockname()[1] for taken in free]
    for taken in free:
        taken.close()
    environment = environment | {"UNTORN__METRICS__LISTEN": f"0.0.0.0:{ports[0]}"}
    environment["UNTORN__TABLET__LISTEN" if command == "tablet" else "UNTORN__ADMIN__LISTEN"] = f"127.0.0.1:{ports[1]}"
    log = (here / "log").open("w+")
    daemon = subprocess.Popen([untorn, command, "--config", str(here / "untorn.toml")], env=environment, stderr=log)
    try:
        for kind in ("startupProbe", "livenessProbe", "readinessProbe"):
            if not (probe := container.get(kind)):
                continue
            url = f"http://{address}:{ports[0]}{probe['httpGet']['path']}"
            deadline = time.monotonic() + 60
            while True:
                try:
                    assert urllib.request.urlopen(url, timeout=5).status == 200
                    break
                except OSError as error:
                    assert time.monotonic() < deadline and daemon.poll() is None, f"{kind} {url}: {error}\n" + (
                        here / "log").read_text()
                    time.sleep(0.1)
    finally:
        daemon.terminate()
        assert daemon.wait(60) == 0, "it does not exit cleanly on SIGTERM"


def check_rendering(rendered, untorn, serves=False):
    """Runs the checks that apply to every rendering. Returns the manifests by kind."""
    found = list(manifests(rendered))
    config_maps = {m["metadata"]["name"]: m["data"] for _, m in found if m["kind"] == "ConfigMap"}
    names = [(m["kind"], m["metadata"]["name"], m["metadata"].get("annotations", {}).get("helm.sh/hook")) for _, m in found]
    assert len(set(names)) == len(names), f"duplicate manifest: {names}"
    text = "".join(rendered.values())
    assert not re.search(r"kind: (Secret|ClusterRole)\b", text), "creates a Secret or a cluster role"
    needs_api = "UNTORN_LEADER_SERVICE" in text or "UNTORN_AWAIT_CONFIG" in text or '"--secret"' in text
    assert ("kind: Role\n" in text) == needs_api >= ("serviceAccountToken" in text), "a needless right"
    jobs = [m for _, m in found if m["kind"] == "Job" and m["metadata"]["labels"]["app.kubernetes.io/component"] == "init"]
    only_jobs_administer(jobs, [m for _, m in found if m not in jobs])
    for path, manifest in found:
        valid(path, manifest)
        if manifest["kind"] in ("StatefulSet", "Job", "Pod"):
            pod_policy(manifest)
            for container in pod_of(manifest)["containers"] if manifest not in jobs else []:
                configuration(container, manifest, config_maps, untorn, serves)
    # Hooks come last.
    found.sort(key=lambda one: "helm.sh/hook" in one[1]["metadata"].get("annotations", {}))
    return {kind: [m for _, m in found if m["kind"] == kind] for kind, *_ in names}


def lints(chart, values):
    report = helm.lint(chart, values, strict=True, with_subcharts=True)
    assert not report["messages"] and not report["errors"], report


def accepted(chart, live, case, untorn):
    values = yaml.safe_load(case.read_text())
    lints(chart, values)
    loaded = helm.Chart.load(live)
    rendered = loaded.render(values, name="r", namespace="n")
    kinds = check_rendering(rendered, untorn, serves=case.stem in ("defaults", "bare"))
    # An upgrade with --reuse-values lacks the values that were added since the installation.
    newer = dict.fromkeys(["serviceAccount", "openshift", "dropSlotsOnUninstall", "paused", "hooks", "sidecar", "init"])
    if not newer.keys() & values.keys():
        assert loaded.render(values | newer, name="r", namespace="n") == rendered, "a missing value changes the output"
    slots = values.get("config", {}).get("source", {}).get("kind") == "postgres" and values.get("dropSlotsOnUninstall", True)
    commands = [pod_of(job)["containers"][0]["args"][0] for job in kinds.get("Job", [])]
    inits = ["init"] * (3 if values.get("init", {}).get("removedSources") else 2)
    assert commands == ([*inits, "uninstall"] if "init" in values else ["source"] * slots), commands
    offline = [m["metadata"]["name"] for _, m in manifests(helm.Chart.load(chart).render(values)) if m["kind"] == "Job"]
    assert all(name.endswith("-init") for name in offline), "`kubectl apply` would drop the slots"
    if "init" in values:
        follows_argo_cd([manifest for _, manifest in manifests(rendered)], values)
    if case.stem == "init-sidecar":
        hooks = [job["metadata"]["annotations"]["helm.sh/hook"] for job in kinds["Job"]]
        assert hooks == ["post-install", "pre-rollback", "post-delete"], "the replica is not there before the installation"
        assert ["--to" in pod_of(job)["containers"][0]["args"] for job in kinds["Job"]] == [True, True, False]
    if case.stem == "init-without-volumes":
        assert "volumeClaimTemplates" not in kinds["StatefulSet"][0]["spec"]
        ports = [[port["port"] for rule in policy["spec"]["egress"] for port in rule["ports"]] for policy in kinds["NetworkPolicy"]]
        assert ports == [[*DNS, 6432, 6432, 9464], *[[*DNS, 6432, 6432, 9464, 443, 6443]] * 2], ports
    if case.stem == "init-reporting":
        options = ["--schema-per-source", "--union=everyone", "--exclude-column=users.password", "--exclude-column=*.*_token", "--source-column"]
        assert pod_of(kinds["Job"][0])["containers"][0]["args"][-5:] == options
    if case.stem == "init-tablets":
        assert "--local-log" in pod_of(kinds["Job"][0])["containers"][0]["args"], "init would create a log that is not used"
    assert "ServiceAccount" in kinds or case.stem != "usual-names"
    everything = {"standalone", "sidecar"}
    if case.stem in everything:
        dashboards = [m for m in kinds["ConfigMap"] if "-dashboard-" in m["metadata"]["name"]]
        assert len(dashboards) == len(list(Path(chart).glob("dashboards/*.json"))) == 3, dashboards
        assert kinds["PrometheusRule"]
    if case.stem == "standalone":
        rules = [rule for group in kinds["PrometheusRule"][0]["spec"]["groups"] for rule in group["rules"]]
        assert "UntornCertificateExpiring" not in [rule["alert"] for rule in rules], "a disabled alert is rendered"
        runbook = values["metrics"]["rules"]["runbook"]
        assert all(rule["annotations"]["runbook_url"] == f"{runbook}#{rule['alert'].lower()}" for rule in rules)
    if case.stem == "sidecar":
        assert "StatefulSet" not in kinds and "NetworkPolicy" not in kinds, "a sidecar must not create pods"
        assert kinds["PodMonitor"]
        assert "runbook_url" not in str(kinds["PrometheusRule"]), "unexpected runbook link"
    if case.stem == "usual-names":
        names = ["resources", "persistence", "podAnnotations", "podLabels", "nodeSelector", "tolerations", "affinity"]
        ours = {key: value for key, value in values.items() if key not in [*names, "extraEnv", "serviceMonitor"]}
        ours["applier"] = {name: values[name] for name in names} | {"env": values["extraEnv"]}
        ours["applier"]["persistence"] = {"size": values["persistence"]["size"]}
        ours["metrics"] = {"monitor": values["serviceMonitor"]}
        assert loaded.render(ours, name="r", namespace="n") == rendered, "an alias renders differently"
    if case.stem.startswith("standby"):
        applier = kinds["StatefulSet"][0]
        assert applier["spec"]["replicas"] == 2 and "podAntiAffinity" in pod_of(applier)["affinity"], "both may run on one node"
        ports = [port["port"] for rule in kinds["NetworkPolicy"][0]["spec"]["egress"] for port in rule["ports"]]
        assert ports == [*DNS, 2379 if "etcd" in case.stem else 5432, 7300, 9464], ports
    if case.stem == "postgres-replica":
        policy, after_uninstall = kinds["NetworkPolicy"]
        assert policy["spec"]["egress"] == after_uninstall["spec"]["egress"]
        ports = [sorted(port["port"] for port in rule["ports"]) for rule in policy["spec"]["egress"]]
        assert ports == [DNS, [5432, 5433, 5434], [6432], [9464]], ports
        assert policy["spec"]["egress"][2]["to"] == values["networkPolicy"]["replicaTo"]
    users = {"runAsUser", "runAsGroup", "fsGroup"}
    for manifest in kinds.get("StatefulSet", []):
        spec = manifest["spec"]["template"]["spec"]
        contexts = [spec["securityContext"], *(c["securityContext"] for c in spec["containers"])]
        named = users & set().union(*contexts)
        assert named == (set() if case.stem.startswith("openshift") else users), named
    for policy in kinds.get("NetworkPolicy", []):
        rules = policy["spec"].get("ingress", []) + policy["spec"].get("egress", [])
        assert all(isinstance(port["port"], int) for rule in rules for port in rule["ports"]), "a port is given by name"
    if case.stem == "postgres-replicas":
        config = tomllib.loads(kinds["ConfigMap"][0]["data"]["untorn.toml"])
        assert config["replica"]["sharded"] == values["config"]["replica"]["sharded"], config["replica"]
        for given, server in zip(values["config"]["replica"]["tablets"], config["replica"]["tablets"], strict=True):
            assert server.get("tables") == given.get("tables"), server
            assert "/etc/untorn/secrets/" in server.get("password_file", server["url"]), server
        ports = [sorted(port["port"] for port in rule["ports"]) for rule in kinds["NetworkPolicy"][0]["spec"]["egress"]]
        assert ports == [DNS, [5432], [5432, 5433, 5434], [9464]], ports
    for budget in kinds.get("PodDisruptionBudget", []):
        assert budget["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow", "an unready pod would block a drain"
    for rule in (rule for rules in kinds.get("PrometheusRule", []) for rule in rules["spec"]["groups"][0]["rules"]):
        assert not re.search(r'untorn_[a-z_]++(?!\{namespace="n", (release|pod)=)', rule["expr"]), f"for all releases: {rule}"
    if case.stem == "paused":
        assert [pods["spec"]["replicas"] for pods in kinds["StatefulSet"]] == [0, 0]
    if case.stem == "extras":
        extras(kinds)
    if case.stem == "tablets":
        tablets, applier = (next(m for m in kinds["StatefulSet"] if m["metadata"]["name"] == name)
                            for name in ("replica-tablet", "replica"))
        config = tomllib.loads(kinds["ConfigMap"][0]["data"]["untorn.toml"])
        named = [tablet["name"] for tablet in config["replica"]["tablets"]]
        assert named == [f"replica-tablet-{i}" for i in range(tablets["spec"]["replicas"])], named
        assert applier["spec"]["replicas"] == 1


def follows_argo_cd(objects, values):
    """Checks a rendering without `lookup` against the rules in Argo CD's user guide, under "Helm Hooks"."""
    phases = {"pre-install": "PreSync", "pre-upgrade": "PreSync", "post-install": "PostSync", "post-upgrade": "PostSync"}

    def notes(one):
        return one["metadata"].get("annotations", {})

    def phases_of(one):
        hook = notes(one).get("helm.sh/hook", "")
        # Before version 3.3.3, a list of events does not count at a deletion.
        return {"PostDelete"} if hook == "post-delete" else {phases[event] for event in hook.split(",") if event in phases}

    named = {(one["kind"], one["metadata"]["name"]): one for one in objects}
    assert len(named) == len(objects), "Argo CD would keep only one of two objects with the same name"
    assert "argocd.argoproj.io/hook" not in str(objects), "Argo CD would ignore all of Helm's hooks"
    for one in filter(phases_of, objects):
        assert "before-hook-creation" in notes(one)["helm.sh/hook-delete-policy"], "it would run only once"
    for job in (one for one in objects if one["kind"] == "Job" and phases_of(one)):
        for kind in "ServiceAccount", "Role", "RoleBinding":
            needed = named[kind, pod_of(job)["serviceAccountName"]]
            assert phases_of(job) <= phases_of(needed), f"job {job['metadata']['name']} would lack its {kind}"
            assert int(notes(needed)["helm.sh/hook-weight"]) < int(notes(job)["helm.sh/hook-weight"])
        has_own_replica = values.get("shape") == "sidecar" and values["init"].get("replica")
        assert not (has_own_replica and "PreSync" in phases_of(job)), "the first sync would wait for its own pod"


def cloudnative_pg(chart, untorn):
    """The example uses only Secrets and keys that the operator creates, in its pkg/specs/secrets.go."""
    values = yaml.safe_load((Path(chart) / "examples/cloudnative-pg/values.yaml").read_text())
    lints(chart, values)
    kinds = check_rendering(helm.Chart.load(chart).render(values, name="untorn", namespace="n"), untorn)
    keys = {"username", "user", "password", "dbname", "host", "port", "pgpass", "uri", "jdbc-uri", "fqdn-uri", "fqdn-jdbc-uri"}
    (container,) = pod_of(kinds["Job"][0])["containers"]
    references = [one["valueFrom"]["secretKeyRef"] for one in container["env"] if "valueFrom" in one]
    assert references and all(one["name"].endswith("-superuser") and one["key"] in keys for one in references), references
    assert environment_of(container)["ADMINISTRATOR_SSLMODE_0"] == "verify-full"
    for pod in kinds["Job"][0], kinds["StatefulSet"][0]:
        (volume,) = (one for one in pod_of(pod)["volumes"] if one["name"] == "secrets")
        files = [item["path"] for source in volume["projected"]["sources"] for item in source["secret"]["items"]]
        assert files == ["reports-ca/ca.crt", "shop-ca/ca.crt"], "the authority's private key is in the same Secret"


def release_workflow(chart):
    """Only a job that follows the tests may publish, and it needs both architectures."""
    directory = Path(chart).parent / ".github/workflows"
    workflow = yaml.safe_load((directory / "release.yaml").read_text())
    jobs = workflow["jobs"]
    assert workflow["permissions"] == {"contents": "read"}
    assert [name for name, job in jobs.items() if "permissions" in job or "secrets." in str(job)] == ["publish"]
    assert set(jobs["publish"]["needs"]) == set(jobs) - {"publish"} and "if" not in jobs["publish"]
    assert jobs["tests"]["uses"].endswith("/tests.yaml") and "workflow_call:" in (directory / "tests.yaml").read_text()
    assert [one["architecture"] for one in jobs["build"]["strategy"]["matrix"]["include"]] == ["amd64", "arm64"]


def extras(kinds):
    for manifest in (manifest for manifests in kinds.values() for manifest in manifests):
        assert manifest["metadata"]["labels"]["example/team"] == "data", manifest["metadata"]
        assert manifest["metadata"]["labels"]["app.kubernetes.io/component"] != "ignored"
    (job,), (test,), applier = kinds["Job"], kinds["Pod"], kinds["StatefulSet"][0]
    for manifest, mesh in ((applier, "on"), (job, "off"), (test, "off")):
        metadata, pod = metadata_of(manifest), pod_of(manifest)
        assert (metadata["labels"]["example/client"], metadata["annotations"]["example/mesh"]) == ("untorn", mesh)
        assert pod["initContainers"] and {"name": "scratch", "mountPath": "/tmp"} in pod["containers"][0]["volumeMounts"]
    assert pod_of(job)["volumes"][0]["persistentVolumeClaim"] == {"claimName": "data-r-untorn-0"}
    assert [account["metadata"]["name"] for account in kinds["ServiceAccount"]] == [pod_of(job)["serviceAccountName"]] * 2
    applier, tablet = (tomllib.loads(kinds["ConfigMap"][0]["data"][name]) for name in ("untorn.toml", "tablet.toml"))
    assert applier["replica"]["tablets"][1]["tls"]["server_name"] == "r-untorn-tablet-1.r-untorn-tablet.n.svc"
    assert (applier["local"]["memory"], tablet["tablet"]["history"]) == ("128MiB", "1h")


def reused(chart, case, untorn):
    """With --reuse-values, the installed chart's defaults replace this one's."""
    with tempfile.TemporaryDirectory() as directory:
        home = in_cluster(chart, Path(directory) / "untorn", JOBS)
        shutil.copy(case, home / "values.yaml")
        for name in ("standalone", "tls", "sidecar"):
            values = yaml.safe_load((HERE / f"accepted/{name}.yaml").read_text())
            check_rendering(helm.Chart.load(home).render(values, name="r", namespace="n"), untorn)


def every_key(chart):
    """The schema accepts every key of the manual. A tablet server's names are those of the pods."""
    schema = json.loads((Path(chart) / "values.schema.json").read_text())

    def accepts(node, path):
        if not node or not path:
            return bool(node)
        if "$ref" in node:
            target = schema
            for key in node["$ref"].split("/")[1:]:
                target = target[key]
            return accepts(target, path)
        inner = node.get("items") if path[0] == "[]" else node.get("properties", {}).get(path[0])
        return accepts(inner, path[1:]) or any(accepts(node.get(branch), path) for branch in ("then", "else"))

    keys = re.findall(r"^\| `([^`]+)` \|", (Path(chart).parent / "docs/reference/configuration.md").read_text(), re.M)
    missing = [key for key in keys if not accepts(schema, ["config", *key.replace("[]", ".[]").split(".")])]
    assert len(keys) > 100 and missing == ["tablet.names"], missing


def upgrade(chart, values, objects):
    """Renders an upgrade in a cluster that has these objects."""
    with tempfile.TemporaryDirectory() as directory:
        home = in_cluster(chart, Path(directory) / "untorn", JOBS)
        (home / "cluster.json").write_text(json.dumps({f"{one['kind']}/{one['metadata']['name']}": one for one in objects}))
        lookup = r'lookup "v1" "(\w+)" \S+ (\$\w+|\([^()]*\))'
        mock = r'(get ($.Files.Get "cluster.json" | fromJson) (printf "\1/%s" \2) | default dict)'
        for template in home.glob("templates/*"):
            if template.is_file():
                template.write_text(re.sub(lookup, mock, template.read_text()).replace(".Release.IsUpgrade", "true"))
        found = [manifest for _, manifest in manifests(helm.Chart.load(home).render(values, name="r", namespace="n"))]
        return {f"{manifest['kind']}/{manifest['metadata']['name']}": manifest for manifest in found}


def upgrades(chart):
    """A removed source stays reachable, also after a rollback, and fixed settings cannot change."""
    def values(*ports, **more):
        servers = [{"name": f"s{port}", "url": f"postgres://u@localhost:{port}/d", "publication": "p", "slot": "s",
                    "passwordSecret": {"name": f"s{port}", "key": "password"}} for port in ports]
        return {"config": {"source": {"kind": "postgres", "servers": servers}} | more}

    def reaches_removed(found):
        secret = {"name": "s2", "items": [{"key": "password", "path": "s2/password"}], "optional": True}
        volumes = pod_of(found["StatefulSet/r-untorn"])["volumes"]
        is_mounted = {"secret": secret} in volumes[1]["projected"]["sources"]
        assert is_mounted == ({"protocol": "TCP", "port": 2} in found["NetworkPolicy/r-untorn"]["spec"]["egress"][1]["ports"])
        return is_mounted

    def assert_refused(why, *arguments):
        try:
            upgrade(chart, *arguments)
        except helm.HelmError as error:
            assert why in str(error), error
        else:
            raise AssertionError(f"accepted: {why}")

    secret, claim = ({"kind": kind, "metadata": {"name": name}}
                     for kind, name in (("Secret", "s2"), ("PersistentVolumeClaim", "data-r-untorn-0")))
    one, two = (upgrade(chart, values(*ports), [])["ConfigMap/r-untorn"] for ports in ([1], [1, 2]))
    assert_refused("lacks the source s2", values(1), [two, secret])
    removal = upgrade(chart, values(1) | {"removedSources": values(2)["config"]["source"]["servers"]}, [two, secret])
    assert {"name": "UNTORN_REMOVE", "value": "s2"} in pod_of(removal["StatefulSet/r-untorn"])["containers"][0]["env"]
    removed = removal["ConfigMap/r-untorn"]
    assert reaches_removed(upgrade(chart, values(1), [removed, secret]))
    assert not reaches_removed(upgrade(chart, values(1), [removed])), "a deleted Secret is remembered"
    kept = upgrade(chart, values(1, 2), [one])["ConfigMap/r-untorn-sources"]
    assert reaches_removed(upgrade(chart, values(1), [one, kept, secret])), "a rollback forgets the source"
    assert reaches_removed(upgrade(chart, values(1) | {"removedSources": values(2)["config"]["source"]["servers"]}, []))
    assert_refused("removing s2 now", values(1), [two | {"metadata": {"name": "r-untorn"}}])
    assert_refused("config.replica.tablet_count: cannot change from 3 to 4", values(1, replica={"tablet_count": 4}), [one, claim])
    assert_refused("config.replica.release: cannot change", values(1, replica={"release": "atomic"}), [one, claim])
    upgrade(chart, values(1, replica={"tablet_count": 3}), [one, claim])
    tablets = [values(1) | {"shape": "tablets", "tabletServers": {"insecure": True, "replicas": count}} for count in (3, 2)]
    three = upgrade(chart, tablets[0], [])["ConfigMap/r-untorn"]
    assert_refused("tabletServers.replicas: cannot change from 3 to 2", tablets[1], [three, claim])
    assert_refused("cannot change from embedded to grpc", tablets[0], [one, claim])
    upgrade(chart, tablets[1], [three])
    one, both = ({"init": {"sources": [{"name": name, "urlSecret": {"name": name, "key": "url"}} for name in names]}}
                 for names in ("a", "ab"))
    restarts = [metadata_of(upgrade(chart, given, [])["StatefulSet/r-untorn"])["annotations"] for given in (one, both)]
    assert restarts[0] != restarts[1], "the applier would not learn of the new source"


def two_releases(chart):
    """Each release has dashboards of its own, which select it."""
    boards = []
    for namespace in ("m", "n"):
        rendered = helm.Chart.load(chart).render({"metrics": {"dashboards": {"enabled": True}}}, name="r", namespace=namespace)
        for _, manifest in manifests({"dashboards.yaml": rendered["untorn/templates/dashboards.yaml"]}):
            ((file, board),) = ((file, json.loads(text)) for file, text in manifest["data"].items())
            selected = {variable["name"]: variable["current"].get("value") for variable in board["templating"]["list"]}
            assert (selected["namespace"], selected["release"]) == (namespace, "r") and len(board["uid"]) <= 40
            boards += [file, board["uid"], board["title"]]
    assert len(set(boards)) == 18, boards


def refused(chart, case):
    text = case.read_text()
    expected = text.splitlines()[0].removeprefix("# refused: ").strip()
    try:
        helm.Chart.load(chart).render(yaml.safe_load(text), name="r", namespace="n")
    except helm.HelmError as error:
        assert PASSWORD not in str(error), "the password is printed"
        assert expected in str(error), f"refused for another reason: {error}"
    else:
        raise AssertionError("it is accepted")


def example(chart, untorn):
    """Checks the example chart: untorn is a container in its pod, and is never unready."""
    with tempfile.TemporaryDirectory() as directory:
        home = Path(directory) / "example"
        shutil.copytree(Path(chart) / "examples/replica-with-sidecar", home)
        shutil.copytree(chart, home / "charts/untorn", ignore=shutil.ignore_patterns("examples"))
        lints(home, None)
        loaded = helm.Chart.load(home)
        kinds = check_rendering(loaded.render(name="r", namespace="n"), untorn)
        (pods,) = kinds["StatefulSet"]
        containers = {c["name"]: c for c in pods["spec"]["template"]["spec"]["containers"]}
        assert set(containers) == {"tablets", "untorn"}
        assert not {"readinessProbe", "startupProbe"} & set(containers["untorn"]), "the sidecar can be unready"
        assert environment_of(containers["untorn"])["UNTORN_STAY_UP"] == "true", "the sidecar can exit"
        paused = check_rendering(loaded.render({"untorn": {"paused": True}}, name="r", namespace="n"), untorn)
        assert [container["name"] for container in pod_of(paused["StatefulSet"][0])["containers"]] == ["tablets"]
        selector = kinds["PodMonitor"][0]["spec"]["selector"]["matchLabels"]
        assert selector.items() <= pods["spec"]["template"]["metadata"]["labels"].items()
        for values, why in (({"untorn": {"applier": {"replicas": 2}}}, "maximum"),
                            ({"untorn": {"probes": {"readiness": "ready"}}}, "must be 'live'"),
                            ({"untorn": {"shape": "standalone", "config": {"replica": None}}}, "untorn runs twice")):
            try:
                loaded.render(values, name="r", namespace="n")
            except helm.HelmError as error:
                assert why in str(error), error
            else:
                raise AssertionError(f"accepted: {values}")


def on_openshift(chart, untorn):
    """On OpenShift, the chart's default user IDs are omitted and custom ones are kept."""
    with tempfile.TemporaryDirectory() as directory:
        loaded = helm.Chart.load(in_cluster(chart, Path(directory) / "untorn", OPENSHIFT))
        for values, expected in (({}, {}), ({"podSecurityContext": {"fsGroup": 7}}, {"fsGroup": 7}),
                                 ({"openshift": False}, {"runAsUser": 65532, "runAsGroup": 65532, "fsGroup": 65532})):
            (pods,) = check_rendering(loaded.render(values, name="r", namespace="n"), untorn)["StatefulSet"]
            context = pod_of(pods)["securityContext"]
            assert {key: context[key] for key in ("runAsUser", "runAsGroup", "fsGroup") if key in context} == expected, context


def defaults(chart):
    """The defaults that aliases are compared with must match values.yaml."""
    text = (Path(chart) / "templates/_usual.tpl").read_text()
    known = yaml.safe_load(re.search(r'define "untorn.defaults" -}}\n(.*?)\{\{- end', text, re.S).group(1))
    values = yaml.safe_load((Path(chart) / "values.yaml").read_text())
    assert all(known[key] == values[key] for key in ("podSecurityContext", "securityContext")), known
    for of, ours in (("applier", values["applier"]), ("metrics", values["metrics"])):
        for key, value in known[of].items():
            there = {name: ours[key][name] for name in value}
            assert there == value, f"{of}.{key}: values.yaml has {there}, the template has {value}"


def documented(chart, untorn):
    """Checks the values and the pod name in the Kubernetes guide and the chart's README."""
    page = (Path(chart) / "README.md").read_text()
    guide = (Path(chart).parent / "docs/guides/kubernetes.md").read_text()
    for text in (page, guide):
        values = yaml.safe_load(re.search(r"```yaml\n(.*?)```", text, re.S)[1])
        lints(chart, values)
        kinds = check_rendering(helm.Chart.load(chart).render(values, name="untorn", namespace="n"), untorn)
    pod = f"{kinds['StatefulSet'][0]['metadata']['name']}-0"
    assert f"kubectl exec {pod} -- /untorn status" in guide, f"the guide does not use pod {pod}"
    # Every value in the README's first section must exist in the chart.
    has = yaml.safe_load((Path(chart) / "values.yaml").read_text())
    for row in re.findall(r"^\| (`[^|]*)", page.split("\n## ")[1], re.M):
        first, *others = re.findall(r"`([^`]*)`", row)
        for name in [first, *(first.rsplit(".", 1)[0] + other for other in others)]:
            value = has
            for key in name.split("."):
                assert key in value, f"the README lists {name}, which the chart lacks"
                value = value[key]


def composed(chart):
    """Checks that the compose file's references exist. tests/packaging/image runs it."""
    file = yaml.safe_load((Path(chart).parent / "examples/compose.yaml").read_text())
    services = file["services"]
    for name, service in services.items():
        assert {one["source"] for one in service.get("configs", [])} <= file["configs"].keys(), name
    arguments = services["init"]["command"].split()
    assert set(re.findall(r"postgres://postgres@([^/]*)/", " ".join(arguments))) == services["init"]["depends_on"].keys()
    assert arguments[arguments.index("--config") + 1] == services["untorn"]["environment"]["UNTORN_CONFIG"]


def main(chart, untorn):
    with tempfile.TemporaryDirectory() as directory:
        return run(chart, in_cluster(chart, Path(directory) / "untorn", JOBS), untorn)


def run(chart, live, untorn):
    cases = [(case.stem, accepted, (chart, live, case, untorn)) for case in sorted(HERE.glob("accepted/*.yaml"))]
    cases += [(case.stem, refused, (chart, case)) for case in sorted(HERE.glob("refused/*.yaml"))]
    cases += [("example", example, (chart, untorn)), ("README.md", documented, (chart, untorn))]
    cases += [("compose.yaml", composed, (chart,))]
    cases += [("values.yaml", defaults, (chart,)), ("user IDs", on_openshift, (chart, untorn))]
    cases += [(case.stem, reused, (chart, case, untorn)) for case in sorted(HERE.glob("released/*.yaml"))]
    cases += [("", check, (chart,)) for check in (every_key, upgrades, two_releases, release_workflow)]
    cases += [("", cloudnative_pg, (chart, untorn))]
    failed = 0
    for name, check, arguments in cases:
        try:
            check(*arguments)
            print(f"ok   {check.__name__} {name}")
        except Exception as error:
            failed += 1
            print(f"FAIL {check.__name__} {name}: {type(error).__name__}: {error}")
    print(f"{len(cases) - failed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], str(Path(sys.argv[2]).resolve())))
