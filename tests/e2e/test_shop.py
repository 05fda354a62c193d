"""The shop of ``examples/shop`` on a local cluster: customers can still buy while the leader and a node are killed."""

from __future__ import annotations

import http.client
import re
import threading
import time
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import pytest
import yaml

from tests.e2e.kubectl_support import Kubectl
from tests.e2e.support import PATIENCE_S, REPOSITORY, SLACK, WEB, Qd, wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400), pytest.mark.needs("kubectl", "kubernetes-client")]

PORT_BASE = 27500
SHOP = str(REPOSITORY / "examples" / "shop")


class Customer:
    """Buys one item after the other through the web page, with cookies like a browser. A customer without an answer
    tries again."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        #: The names of the orders that the page confirmed.
        self.orders: list[str] = []

    def post(self, **form: Any) -> str:
        """Send a form, and return the page."""
        page: bytes = self._browser.open(self._address, urlencode(form).encode(), timeout=60).read()
        return page.decode()

    def buy(self) -> None:
        """Buy an item. Raises OSError or HTTPException if the shop does not answer or reports a failure."""
        self.post(product="lantern", quantity=1)
        page = self.post(email="customer@example.com", card="4111 1111 1111 1111")
        self.orders += re.findall(r"Thank you! Order (\w+) of 39\.90 EUR", page)

    def _run(self) -> None:
        while not self._stop.is_set():
            try:
                self.buy()
            except OSError, http.client.HTTPException:
                time.sleep(0.1)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()


def leader_and_node_die(folder: Path) -> str:
    """An experiment that kills the leader, and then the node with most pods while that replica is still down."""
    leader, node = (
        yaml.safe_load((REPOSITORY / "chaos" / "experiments" / f"{name}.yaml").read_text())
        for name in ("leader-kill", "node-kill")
    )
    node["method"] = leader["method"][:2] + node["method"]
    # Other tests check how long the recovery takes, and that the Service of the experiment answers every request.
    node["extensions"][0]["budgets"] = {"write_gap_s": None, "replaced_s": None, "requests_failed": None}
    node["method"][-3]["provider"]["arguments"]["within_s"] = PATIENCE_S
    file = folder / "leader-and-node.yaml"
    file.write_text(yaml.safe_dump(node))
    return str(file)


def test_no_acknowledged_order_is_lost_when_the_leader_and_a_node_die(qd: Qd) -> None:
    qd.ok("local", "up", "--port-base", str(PORT_BASE), "--apply", str(WEB))
    kubectl = Kubectl(qd)
    kubectl("apply", "-k", SHOP)
    kubectl("wait", "--for=condition=Available", "deployment", "--all", "--timeout=100s")
    customer = Customer(f"http://{kubectl('get', 'service', 'frontend', '-o', 'jsonpath={.spec.clusterIP}')}:8080/")
    with customer:
        wait_until(lambda: len(customer.orders) > 0, PATIENCE_S)
        judged = qd.run("chaos", "run", leader_and_node_die(qd.folder), *SLACK, timeout_s=200.0)
        before = len(customer.orders)
        wait_until(lambda: len(customer.orders) > before, 60)  # wait until the page answers again
    assert judged.returncode == 0, f"{judged.stdout}\n{judged.stderr}"
    kept = kubectl("get", "orders", "-o", "name").split()
    assert {f"order.shop.example.com/{name}" for name in customer.orders} - set(kept) == set()
    assert len(customer.orders) == len(set(customer.orders)) > 2
    # The load generator may run in a new pod.
    wait_until(lambda: "Thank you! Order" in kubectl.run("logs", "deployment/load-generator").stdout, PATIENCE_S)
    kubectl("delete", "--wait=false", "-k", SHOP)
    wait_until(lambda: kubectl("get", "deployments", "-o", "name") == "deployment.apps/web", 60)
