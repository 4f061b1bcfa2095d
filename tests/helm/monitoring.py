"""Prints a Prometheus rule file with the alerts of several releases, as the chart renders them.

    monitoring.py CHART NAMESPACE/RELEASE...

Each alert gets the label `rules_of`, which names its release.
"""

import sys

import helm_python as helm
import yaml

chart, groups = helm.Chart.load(sys.argv[1]), []
for release in sys.argv[2:]:
    namespace, name = release.split("/")
    values = {"metrics": {"monitor": {"enabled": True}, "rules": {"enabled": True}}}
    rendered = chart.render(values, name=name, namespace=namespace)
    for group in yaml.safe_load(rendered["untorn/templates/rules.yaml"])["spec"]["groups"]:
        for rule in group["rules"]:
            rule["labels"]["rules_of"] = release
        groups.append(group | {"name": release})
print(yaml.safe_dump({"groups": groups}, width=1000))
