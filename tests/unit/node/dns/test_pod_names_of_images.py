"""The ``resolv.conf``, ``hosts`` and ``hostname`` files of containers whose root file system is an image."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Pod, Service
from node.dns.pod_names import PodNames
from node.layout import Layout
from node.runtime.base import Mount
from tests.unit.node.support import make_pod

HOSTS = """# Kubernetes-managed hosts file.
127.0.0.1\tlocalhost
::1\tlocalhost ip6-localhost ip6-loopback
fe00::0\tip6-localnet
fe00::0\tip6-mcastprefix
fe00::1\tip6-allnodes
fe00::2\tip6-allrouters
10.88.0.5\ta
"""


@pytest.fixture
def etc(tmp_path: Path) -> Path:
    """The host's /etc."""
    made = tmp_path / "etc"
    made.mkdir()
    (made / "resolv.conf").write_text("nameserver 192.0.2.1\nsearch example.com\n")
    (made / "hosts").write_text("192.0.2.9 machine\n")
    return made


@pytest.fixture
def pod(layout: Layout) -> Pod:
    layout.make_pod("uid-a")
    return make_pod("a", image="example.com/web:1")


def service(name: str) -> Service:
    made = Service()
    made.metadata.name, made.metadata.namespace, made.spec.clusterIP = name, "default", "127.1.0.1"
    return made


def files(layout: Layout, etc: Path, pod: Pod, agent: str, *volumes: Mount, own_network: bool = True) -> dict[str, str]:
    names = PodNames(layout, lambda: agent, etc, lambda: [service("cart")], own_network=own_network)
    mounts = names.make(pod, "10.88.0.5", volumes, has_image=True)
    return {mount.path: mount.source.read_text() for mount in mounts}


@pytest.mark.parametrize("own_network", [True, False])
def test_a_pod_asks_its_nodes_resolver_alone(layout: Layout, etc: Path, pod: Pod, *, own_network: bool) -> None:
    found = files(layout, etc, pod, "192.0.2.7", own_network=own_network)
    assert found["/etc/resolv.conf"] == (
        "nameserver 192.0.2.7\n"
        "search default.svc.cluster.local svc.cluster.local cluster.local example.com\n"
        "options ndots:5\n"
    )
    assert found["/etc/hosts"] == HOSTS


def test_only_on_the_hosts_network_a_pod_has_the_hosts_names(layout: Layout, etc: Path, pod: Pod) -> None:
    own = files(layout, etc, pod, "192.0.2.7")
    assert own["/etc/hosts"] == HOSTS
    assert own.keys() == {"/etc/resolv.conf", "/etc/hosts"}, "its runtime makes the hostname"
    hosts = files(layout, etc, pod, "127.0.0.1", own_network=False)
    assert (hosts["/etc/hosts"], hosts["/etc/hostname"]) == (HOSTS, "a\n")
    pod.spec.hostNetwork, pod.spec.dnsPolicy = True, "ClusterFirstWithHostNet"
    shared = files(layout, etc, pod, "127.0.0.1")
    assert "nameserver 127.0.0.1\n" in shared["/etc/resolv.conf"]
    assert shared["/etc/hosts"] == "# Kubernetes-managed hosts file (host network).\n192.0.2.9 machine\n"


@pytest.mark.parametrize(("agent", "own_network"), [("", True), ("", False), ("127.0.0.1", True)])
def test_where_a_pod_reaches_no_resolver_of_the_node_hosts_has_the_services(
    layout: Layout, etc: Path, pod: Pod, agent: str, *, own_network: bool
) -> None:
    found = files(layout, etc, pod, agent, own_network=own_network)
    assert "\n127.1.0.1 cart.default.svc.cluster.local " in found["/etc/hosts"]
    assert found["/etc/resolv.conf"] == "nameserver 192.0.2.1\nsearch example.com\n"


def test_a_resolver_on_loopback_is_not_reached_and_that_is_said_once(
    layout: Layout, etc: Path, pod: Pod, caplog: pytest.LogCaptureFixture
) -> None:
    names = PodNames(layout, lambda: "127.0.0.1", etc, own_network=True)
    for _ in range(2):
        names.make(pod, "", [], has_image=True)
    assert caplog.text.count("event=dns-on-loopback") == 1


def test_what_a_volume_brings_is_not_covered(layout: Layout, etc: Path, pod: Pod) -> None:
    assert list(files(layout, etc, pod, "192.0.2.7", Mount("/etc/hosts", Path("/v")))) == ["/etc/resolv.conf"]


def test_only_a_pod_with_its_own_network_asks_a_dns_server_on_a_moved_port(
    layout: Layout, etc: Path, pod: Pod, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controlplane.base.host.low_ports.first_allowed", lambda: 1024)
    shared = files(layout, etc, pod, "127.40.1.1", own_network=False)
    assert (shared["/etc/resolv.conf"].split()[1], "cart" in shared["/etc/hosts"]) == ("192.0.2.1", True)
    (layout.etc("uid-a") / "resolv.conf.image").unlink()  # as for a new pod
    layout.pod_network("uid-a").touch()
    own = files(layout, etc, pod, "127.40.1.1", own_network=False)
    assert (own["/etc/resolv.conf"].split()[1], "cart" in own["/etc/hosts"]) == ("127.40.1.1", False)
    assert files(layout, etc, pod, "127.40.1.1", own_network=False) == own


def test_a_container_of_each_kind_has_its_own_resolvers_in_one_pod(
    layout: Layout, etc: Path, pod: Pod, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.dns.pod_names._ONE_BY_ONE", True)
    monkeypatch.setattr("controlplane.base.host.low_ports.first_allowed", lambda: 0)
    names = PodNames(layout, lambda: "127.40.1.1", etc)
    found = [names.make(pod, "127.128.0.2", [], has_image=has_image) for has_image in (False, True)]
    mounts = [next(mount for mount in made if mount.path.endswith("resolv.conf")) for made in found]
    assert [one.source.read_text().count("nameserver") for one in mounts] == [2, 1]


def test_a_pod_of_an_agent_without_moved_ports_keeps_resolving_services(
    layout: Layout, etc: Path, pod: Pod, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: after an upgrade, such pods lost the Services in /etc/hosts, but could not reach the DNS server."""
    monkeypatch.setattr("controlplane.base.host.low_ports.first_allowed", lambda: 1024)
    layout.pod_network("uid-a").touch()
    before = files(layout, etc, pod, "", own_network=False)
    assert "cart" in before["/etc/hosts"]
    assert files(layout, etc, pod, "127.40.1.1", own_network=False) == before


@pytest.mark.parametrize(
    ("host", "behind", "expected"),
    [
        ("127.0.0.53", "192.0.2.53", "192.0.2.53"),
        ("127.0.0.1", "", "127.32.0.7"),
        ("::1 192.0.2.1", "192.0.2.53", "192.0.2.1"),
    ],
)
def test_a_pod_with_its_own_network_gets_no_resolver_on_the_hosts_loopback_interface(
    layout: Layout, etc: Path, pod: Pod, host: str, behind: str, expected: str
) -> None:
    """Regression: with dnsPolicy Default, a pod on Ubuntu asked 127.0.0.53 in its own network."""
    for path, addresses in ((etc / "resolv.conf", host), (etc / "resolved", behind)):
        path.write_text("".join(f"nameserver {one}\n" for one in addresses.split()))
    pod.spec.dnsPolicy = "Default"
    names = PodNames(layout, lambda: "127.32.0.7", etc, resolved=etc / "resolved")

    def resolvers() -> list[str]:
        (mount,) = (one for one in names.make(pod, "127.1.0.5", (), has_image=True) if one.path == "/etc/resolv.conf")
        return mount.source.read_text().split()[1::2]

    assert resolvers() == host.split(), "on the host's network"
    layout.pod_network("uid-a").touch()
    assert resolvers() == [expected]


@pytest.mark.parametrize("is_adopted", [False, True])
def test_a_pod_of_release_0_7_keeps_the_hosts_names(layout: Layout, etc: Path, pod: Pod, *, is_adopted: bool) -> None:
    hosts = layout.etc("uid-a") / "hosts"
    if is_adopted:
        hosts.parent.mkdir()
        hosts.write_text("10.88.0.5 a\n192.0.2.9 machine\n")
    files(layout, etc, pod, "127.0.0.1", own_network=False)
    PodNames(layout, lambda: "127.0.0.1", etc).follow([(pod, "10.88.0.5")])
    assert ("192.0.2.9 machine" in hosts.read_text()) == is_adopted
