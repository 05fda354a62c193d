"""What a person on call is told, and may do."""

from __future__ import annotations

import json
import re
import subprocess
import time
from collections.abc import Iterator
from urllib.parse import urlsplit

import click
import pytest
import yaml

from controlplane.api.access.default_roles import ON_CALL
from controlplane.qd.cli.main import cli
from tests.e2e.prometheus import get, printed_configuration, running_prometheus
from tests.e2e.support import PATIENCE_S, QD, REPOSITORY, WEB, Qd, cluster_up, wait_until

pytestmark = pytest.mark.needs("restic", "restic")

PORT_BASE = 26_700
#: The arguments that a command needs.
ARGUMENTS = {"get": ["pods"], "logs": ["deployment/web"]}
ETCD = pytest.param(("--store", "etcd"), marks=[pytest.mark.long, pytest.mark.needs("etcd", "etcd-server")], id="etcd")


@pytest.fixture(scope="module", params=[pytest.param((), id="built-in"), ETCD])
def admin(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Qd]:
    folder = tmp_path_factory.mktemp("on-call")
    with cluster_up(folder, "--replicas", "1", "--nodes", "1", "--port-base", str(PORT_BASE), *request.param) as qd:
        (folder / "web.yaml").write_text(WEB.read_text().replace("replicas: 6", "replicas: 1"))
        qd.ok("apply", "-f", "web.yaml")
        qd.ok("backup", "enable", str(folder / "backups"))
        qd.ok("rollout", "status", "deployment/web")
        yield qd


def holder_of(role: str, admin: Qd) -> Qd:
    """Return a ``qd`` that has only the kubeconfig of a new user."""
    name = role.rpartition(":")[2]
    user = Qd(admin.folder.with_name(f"{admin.folder.name}-{name}"))
    user.folder.mkdir()
    user.environment.pop("QD_FOLDER")
    user.environment["KUBECONFIG"] = str(user.folder / "kubeconfig")
    admin.ok("certs", "issue", "user", name, "--role", role, "--kubeconfig", user.environment["KUBECONFIG"])
    return user


def commands_in_alerts() -> set[tuple[str, ...]]:
    groups = yaml.safe_load((REPOSITORY / "deploy/alerts.yml").read_text())["groups"]
    text = " ".join(text for group in groups for rule in group["rules"] for text in rule["annotations"].values())
    assert not re.search(r"\b(kubectl|etcdctl)\b", text)
    found = set()
    for first, second in re.findall(r"\bqd ([a-z-]+)(?= ([a-z-]+)|)", text):
        is_group = isinstance(cli.get_command(click.Context(cli), first), click.Group)
        found.add((first, second) if is_group else (first,))
    return found


def test_the_role_may_use_every_command_that_an_alert_names_and_changes_nothing(admin: Qd) -> None:
    on_call, commands = holder_of(ON_CALL, admin), commands_in_alerts()
    assert {("status",), ("timeline",), ("backup", "status"), ("console",)} <= commands
    for command in commands - {("console",)}:
        on_call.ok(*command, *ARGUMENTS.get(command[0], ()))
    with subprocess.Popen([QD, "console"], env=on_call.environment, cwd=on_call.folder, stdout=subprocess.PIPE) as page:
        try:
            url = urlsplit(re.search(r"http://\S+", page.stdout.readline().decode())[0])
            assert get(url.netloc, "/")[0] == 200
        finally:
            page.terminate()
    seen = json.loads(on_call.ok("status", "--check", "-o", "json").stdout)
    assert (seen["pods"], seen["data_at_risk"]["survives"]) == ({"Running": 1}, "data_directories")
    for command in (("get", "secrets", "-A"), ("delete", "deployment", "web"), ("backup", "now")):
        assert "forbidden" in on_call.run(*command).stderr.lower()


def test_a_viewer_is_told_that_the_pods_are_unknown_and_which_role_is_needed(admin: Qd) -> None:
    """Regression: `qd status` said "pods: none"."""
    viewer = holder_of("view", admin)
    said = viewer.run("status").stdout
    assert "nodes and pods: unknown" in said
    assert ON_CALL in said
    assert ON_CALL in viewer.run("timeline").stderr


@pytest.mark.long
@pytest.mark.needs("prometheus", "prometheus")
def test_alerts_name_each_pending_pod_with_its_namespace(admin: Qd) -> None:
    pod = {"apiVersion": "v1", "kind": "Pod", "spec": {"nodeSelector": {"no": "node"}}}
    pod["spec"]["containers"] = [{"name": "main", "image": "never-pulled"}]
    (admin.folder / "pod.json").write_text(json.dumps({**pod, "metadata": {"name": "stuck"}}))
    for namespace in ("default", "kube-public"):
        admin.ok("apply", "-f", "pod.json", "-n", namespace)
    with running_prometheus(printed_configuration(admin)) as prometheus:
        for job in ("kubelet", "cadvisor", "kubelet-resource"):
            prometheus.wait_for_targets(job, "node-1 up")

        def alerts() -> list[tuple[str, ...]]:
            labels = ("alertname", "namespace", "name")
            return sorted(tuple(one["metric"].get(key, "") for key in labels) for one in prometheus.query("ALERTS"))

        expected = [("QuarterdeckProblem", namespace, "stuck") for namespace in ("default", "kube-public")]
        wait_until(lambda: alerts() == expected, PATIENCE_S)
    for namespace in ("default", "kube-public"):
        admin.ok("delete", "pod", "stuck", "-n", namespace)


def test_the_data_at_risk_grows_while_backups_fail_also_after_a_restart(admin: Qd) -> None:
    """Regression: the figure followed the cluster's own archive, and stayed at 0."""

    def at_risk_s() -> float:
        found = admin.status()["data_at_risk"]
        return found["objects_seconds"] if found["backup_storage"] == "own" else -1

    place = admin.folder / "backups"
    moved = place.rename(admin.folder / "unmounted")
    (admin.folder / "write.yaml").write_text("{apiVersion: v1, kind: ConfigMap, metadata: {name: at-risk}}")
    admin.ok("apply", "-f", "write.yaml")
    written_s = time.time()
    assert time.time() - written_s <= at_risk_s()
    admin.ok("local", "kill", "r1")
    admin.ok("local", "start", "r1")
    wait_until(lambda: at_risk_s() >= 0, PATIENCE_S)
    lost_s = time.time() - written_s
    assert lost_s <= at_risk_s()
    text = get(admin.status()["replicas"][0]["metrics_endpoint"], "/metrics")[1]
    assert lost_s <= float(re.search(r'data_at_risk_seconds{part="objects",survives="data_directories"} (.+)', text)[1])
    moved.rename(place)
    admin.ok("backup", "now")
    wait_until(lambda: at_risk_s() < 2, PATIENCE_S)
