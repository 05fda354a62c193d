"""`examples/wordpress.yaml` as users have it: the tests apply it, install WordPress and write posts over HTTP, and
break it with chaos experiments."""

from __future__ import annotations

import json
import urllib.request
from contextlib import suppress
from http.cookiejar import CookieJar
from typing import Any
from urllib.parse import urlencode

import pytest

from tests.apps.conftest import PATIENCE_S, Cluster
from tests.e2e.support import wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.needs("kubectl", "kubernetes-client"),
    pytest.mark.needs("apt-get", "apt"),
]

ADDRESS = "jsonpath={.status.loadBalancer.ingress[0].ip}"
#: Prints the pod's name and the ID of its container.
DATABASE_POD = (
    "get", "pods", "-l", "tier=database", "-o",
    "jsonpath={.items[0].metadata.name} {.items[0].status.containerStatuses[0].containerID}",
)  # fmt: skip
PASSWORD = "correct horse & battery = staple"


class Browser:
    """An HTTP client that keeps cookies and follows redirects."""

    def __init__(self, site: str) -> None:
        self._site = site
        jar = urllib.request.HTTPCookieProcessor(CookieJar())
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), jar)

    def get(self, path: str) -> str:
        """Get a page. This method and the next one raise OSError if the server does not answer, or returns an error."""
        return self._ask(path, None, {})

    def submit(self, path: str, **fields: str) -> str:
        return self._ask(path, urlencode(fields).encode(), {})

    def install(self) -> None:
        said = self.submit(
            "/wp-admin/install.php?step=2",
            weblog_title="Harbour news", user_name="captain", admin_password=PASSWORD, admin_password2=PASSWORD,
            admin_email="captain@example.com", blog_public="0", language="",
        )  # fmt: skip
        assert "<h1>Success!</h1>" in said, said

    def log_in(self) -> None:
        self.get("/wp-login.php")
        self.submit("/wp-login.php", log="captain", pwd=PASSWORD, testcookie="1")

    def publish(self, title: str) -> str:
        """Publish a page as the editor does, and return its path."""
        token = self.get("/wp-admin/admin-ajax.php?action=rest-nonce")
        page = json.dumps({"title": title, "content": f"{title} came in.", "status": "publish"}).encode()
        headers = {"Content-Type": "application/json", "X-WP-Nonce": token}
        return f"/?page_id={json.loads(self._ask('/?rest_route=/wp/v2/pages', page, headers))['id']}"

    def shows(self, path: str, text: str) -> bool:
        try:
            return text in self.get(path)
        except OSError:
            return False

    def _ask(self, path: str, body: bytes | None, headers: dict[str, str]) -> str:
        request = urllib.request.Request(self._site + path, body, headers)
        # If the database died during a request, the page never arrives. The next request succeeds.
        with self._opener.open(request, timeout=PATIENCE_S / 3) as answer:
            return str(answer.read().decode())


def broken(pod: str) -> dict[str, Any]:
    """An experiment for Chaos Toolkit in which a pod, an agent with pods and the leader die within seconds."""

    def step(kind: str, func: str, **arguments: Any) -> dict[str, Any]:
        provider = {"type": "python", "module": f"chaos.ctk.{kind}s", "func": func, "arguments": arguments}
        return {"type": kind, "name": " ".join([func, *map(str, arguments.values())]), "provider": provider}

    kills = [step("action", "kill", target=target) for target in (f"pod/{pod}", "node-of-pod", "leader")]
    whole = {**step("probe", "replicas_whole", within_s=PATIENCE_S), "tolerance": True}
    return {
        "title": "a site loses its database, a node its agent, the cluster its leader",
        "description": "What was published before is there afterwards.",
        "method": [*kills, step("action", "heal"), whole],
        "rollbacks": [step("action", "heal")],
    }


def test_a_site_is_installed_and_keeps_its_pages_when_database_agent_and_leader_die(cluster: Cluster) -> None:
    kubectl = cluster.kubectl
    cluster.until("wait", "--for=condition=Available", "deployment", "-l", "app=wordpress")
    browser = Browser(f"http://{kubectl('get', 'service', 'wordpress', '-o', ADDRESS)}")
    wait_until(lambda: browser.shows("/wp-admin/install.php", "Install WordPress"), PATIENCE_S)
    browser.install()
    browser.log_in()
    first = browser.publish("Albatross")
    assert browser.shows(first, "Albatross came in.")

    pod, container = kubectl(*DATABASE_POD).split()
    cluster.play(broken(pod), QD_CHAOS_APP="wordpress")
    wait_until(lambda: browser.shows(first, "Albatross came in."), PATIENCE_S)

    def has_another_container() -> bool:
        found = kubectl.run(*DATABASE_POD)
        return found.returncode == 0 and container not in found.stdout

    wait_until(has_another_container, PATIENCE_S)
    written: list[str] = []

    def publish_again() -> bool:
        with suppress(OSError):  # the application's pods may be restarting
            written.append(browser.publish("Bonito"))
        return bool(written)

    wait_until(publish_again, PATIENCE_S)
    wait_until(lambda: browser.shows(written[0], "Bonito came in."), PATIENCE_S)
