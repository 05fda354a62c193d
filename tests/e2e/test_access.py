"""Authorization on a real replica, for users with certificates from ``qd certs``, tokens, and the real kubectl."""

from __future__ import annotations

import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.support import PATIENCE_S, Qd, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.needs("kubectl", "kubernetes-client")]

#: These ports are below the range of outgoing connections, so nobody takes them before the replica does.
PEER, CLIENT, HTTP = 23950, 23951, 23952


class Site:
    """One replica, and kubectl for each user with a certificate."""

    def __init__(self, folder: Path) -> None:
        self.qd = Qd(folder)
        self.pki = self.qd.root / "pki"
        self.qd.ok("certs", "init")
        self.qd.ok("certs", "issue", "member", "r1", "--address", "127.0.0.1")
        for name in ("alice", "bob"):
            self.qd.ok("certs", "issue", "user", name)
        addresses = "@".join(f"127.0.0.1:{port}" for port in (PEER, CLIENT, HTTP))
        member = self.pki / "members" / "r1"
        with (folder / "log").open("wb") as log:
            self.process = subprocess.Popen(self._command(member, addresses), cwd=folder, stderr=log)

    def _command(self, files: Path, addresses: str) -> list[str]:
        return [
            sys.executable, "-m", "controlplane", "--name", "r1", "--data-dir", str(self.qd.folder / "data"),
            "--initial-cluster", f"r1={addresses}", "--tls-ca", str(self.pki / "ca.crt"),
            "--tls-cert", f"{files}.crt", "--tls-key", f"{files}.key", "--accept-tokens",
        ]  # fmt: skip

    def ready(self) -> bool:
        assert self.process.poll() is None, (self.qd.folder / "log").read_text()
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{HTTP}/readyz", timeout=2) as answer:
                return bool(answer.status == 200)
        except urllib.error.URLError, OSError:
            return False

    def kubectl(self, who: str, *argv: str) -> subprocess.CompletedProcess[str]:
        """Run kubectl. ``who`` is a user with a certificate, or a token."""
        files = self.pki / ("admin" if who == "admin" else f"users/{who}")
        shown = [f"--client-certificate={files}.crt", f"--client-key={files}.key"]
        if len(who) > 50:
            shown = [f"--token={who}"]
        server = [f"--server=https://127.0.0.1:{CLIENT}", f"--certificate-authority={self.pki / 'ca.crt'}"]
        environment = {**self.qd.environment, "HOME": str(self.qd.folder), "KUBECONFIG": "/dev/null"}
        return subprocess.run(
            ["kubectl", *server, *shown, *argv],
            env=environment,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    def says(self, who: str, *argv: str) -> str:
        done = self.kubectl(who, *argv)
        return (done.stdout or done.stderr).strip()


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    made = Site(tmp_path_factory.mktemp("access"))
    try:
        wait_until(made.ready, PATIENCE_S)
        # A replica is ready before its leader has created the initial objects of a cluster.
        roles = ("get", "clusterrolebinding", "system:discovery")
        wait_until(lambda: made.kubectl("admin", *roles).returncode == 0, PATIENCE_S)
        yield made
    finally:
        made.process.terminate()
        made.process.wait(PATIENCE_S)


def test_users_have_no_rights_until_they_get_a_role(site: Site) -> None:
    assert site.says("admin", "create", "configmap", "hers") == "configmap/hers created"
    assert site.says("admin", "auth", "can-i", "create", "pods", "--as", "alice") == "no"
    assert site.says("alice", "get", "configmaps") == (
        'Error from server (Forbidden): configmaps is forbidden: User "alice" cannot list resource "configmaps" in API '
        'group "" in the namespace "default"'
    )
    given = site.says("admin", "create", "rolebinding", "alice", "--clusterrole=edit", "--user=alice")
    assert given == "rolebinding.rbac.authorization.k8s.io/alice created"
    assert site.says("admin", "auth", "can-i", "create", "pods", "--as", "alice") == "yes"
    assert site.says("alice", "auth", "can-i", "create", "pods") == "yes"
    assert site.says("alice", "get", "configmap", "hers", "-o", "name") == "configmap/hers"
    assert "Forbidden" in site.says("bob", "get", "configmaps")
    assert "quarterdeck:users" in site.says("bob", "auth", "whoami")


def test_a_token_opens_what_its_account_may(site: Site) -> None:
    assert site.says("admin", "create", "serviceaccount", "robot") == "serviceaccount/robot created"
    site.says("admin", "create", "rolebinding", "robot", "--clusterrole=view", "--serviceaccount=default:robot")
    token = site.says("admin", "create", "token", "robot")
    assert "system:serviceaccount:default:robot" in site.says(token, "auth", "whoami")
    assert site.kubectl(token, "get", "pods").returncode == 0
    assert "Forbidden" in site.says(token, "get", "secrets")
    assert "Unauthorized" in site.says(f"{token[:-5]}AAAAA", "get", "pods")
