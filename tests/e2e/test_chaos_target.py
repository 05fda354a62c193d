"""Experiments on a user's application, in a real cluster that has no ``default/web``."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from chaos.experiment.file import FOLDER
from tests.e2e.chaos_support import chaos_run, undo_list
from tests.e2e.support import SLACK, WEB, Qd

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

PORT_BASE = 28_850


@pytest.fixture(scope="module")
def qd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Qd]:
    """A cluster with the Deployments ``cart``, which has one pod, and ``idle``, which has none, in ``shop``."""
    found = Qd(tmp_path_factory.mktemp("chaos-target"))
    objects = [{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}]
    for name, replicas in (("cart", 1), ("idle", 0)):
        text = WEB.read_text().replace(": web\n", f": {name}\n").replace("replicas: 6", f"replicas: {replicas}")
        objects += [one | {"metadata": {"name": name, "namespace": "shop"}} for one in yaml.safe_load_all(text)]
    (found.folder / "shop.yaml").write_text(yaml.safe_dump_all(objects))
    try:
        found.ok("local", "up", "--replicas", "1", "--nodes", "2", "--port-base", str(PORT_BASE))
        found.ok("apply", "-f", "shop.yaml")
        yield found
    finally:
        found.clean_up()
    assert found.processes() == []


def test_an_unusable_target_is_refused(qd: Qd) -> None:
    for words, message in (
        (("run", "pod-kill"), "choose with --workload: deployment/cart, deployment/idle"),
        (("run", "pod-kill", "--workload", "idle"), "shop/deployment/idle wants no pods"),
        (("demo",), "tests only default/web"),
    ):
        done = qd.run("-n", "shop", "chaos", *words)
        assert (done.returncode, message in done.stderr) == (2, True), done.stderr


def test_the_death_of_the_only_pods_node_is_reported_as_downtime(qd: Qd) -> None:
    done = qd.run("chaos", "run", "node-kill", "-n", "shop", "--workload", "cart", *SLACK)
    assert "target: shop/deployment/cart at http://cart.shop:8080/healthz" in done.stderr
    failed = [line for line in done.stdout.splitlines() if line.startswith("FAIL")]
    assert done.returncode == 1, done.stdout + done.stderr
    assert any("no URL was down" in line for line in failed), done.stdout


def test_a_scale_without_a_rollback_is_undone_when_chaos_toolkit_exits(qd: Qd) -> None:
    def cart() -> Any:
        return json.loads(qd.ok("-n", "shop", "get", "deployment", "cart", "-o", "json").stdout)

    raw = yaml.safe_load((FOLDER / "pod-kill.yaml").read_text())
    provider = {"type": "python", "module": "chaos.ctk.actions", "func": "scale", "arguments": {"times": 2}}
    raw |= {"method": [{"type": "action", "name": "grow", "provider": provider}], "rollbacks": []}
    del raw["steady-state-hypothesis"]["probes"][:-1]
    (qd.folder / "grow.yaml").write_text(yaml.safe_dump(raw))
    qd.ok("chaos", "heal", "-n", "shop", "--workload", "cart")  # waits for the steady state
    generation = cart()["metadata"]["generation"]
    chaos_run(qd, "grow.yaml", QD_CHAOS_NAMESPACE="shop", QD_CHAOS_WORKLOAD="cart", QD_CHAOS_URL="http://cart/")
    after = cart()
    assert after["metadata"]["generation"] == generation + 2, "the Deployment was scaled up and down"
    assert (after["spec"]["replicas"], undo_list(qd)) == (1, [])
