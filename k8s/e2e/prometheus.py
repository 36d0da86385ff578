"""Run a real Prometheus in the cluster, with README's scrape configuration, and query it."""

from __future__ import annotations

import json
import os
from pathlib import Path
from urllib.parse import urlencode

from kube import kubectl

from support.typed_page import PageCodeBlocks

IMAGE = os.environ.get("PROMETHEUS_IMAGE", "prom/prometheus:v2.53.0")
NAME = "prometheus"
README = Path(__file__).parents[2] / "README.md"


def start(namespace: str) -> None:
    """Start a pod that scrapes the nodes of this namespace."""
    scrape = PageCodeBlocks(README.read_text(), "yaml").take("scrape_configs").replace(".default.", f".{namespace}.")
    config = f"global:\n  scrape_interval: 5s\n{scrape}"
    kubectl("--namespace", namespace, "create", "configmap", NAME, "--from-file=config.yml=/dev/stdin", stdin=config)
    container = {
        "name": NAME,
        "image": IMAGE,
        "command": ["prometheus", "--config.file=/config/config.yml", "--storage.tsdb.path=/data"],
        "volumeMounts": [{"name": "config", "mountPath": "/config"}, {"name": "data", "mountPath": "/data"}],
    }
    volumes = [{"name": "config", "configMap": {"name": NAME}}, {"name": "data", "emptyDir": {}}]
    spec = {"containers": [container], "volumes": volumes}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": NAME}, "spec": spec}
    kubectl("--namespace", namespace, "apply", "--validate=false", "-f", "-", stdin=json.dumps(pod))


def query(namespace: str, expression: str) -> list[float]:
    """Return the present value of each series of an expression."""
    page = f"/api/v1/namespaces/{namespace}/pods/{NAME}:9090/proxy/api/v1/query?{urlencode({'query': expression})}"
    return [float(series["value"][1]) for series in json.loads(kubectl("get", "--raw", page))["data"]["result"]]
