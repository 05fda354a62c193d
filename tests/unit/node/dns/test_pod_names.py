"""The resolv.conf, hosts and hostname files of a pod."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Service
from node.dns.pod_names import PodNames
from node.layout import Layout
from node.runtime.base import Mount
from tests.unit.node.support import make_pod

AGENT = "127.40.1.1"
HOST = "# made by hand\nnameserver 10.0.0.2\nnameserver 10.0.0.3\nsearch example\noptions timeout:1 rotate\n"
CLUSTER = "search default.svc.cluster.local svc.cluster.local cluster.local"


class Names:
    """The name files of the pod ``a``."""

    def __init__(self, tmp_path: Path, layout: Layout) -> None:
        self.etc = tmp_path / "etc"
        self.etc.mkdir()
        for name, text in {"resolv.conf": HOST, "hosts": "127.0.0.1 localhost\n", "hostname": "machine\n"}.items():
            (self.etc / name).write_text(text)
        self.pod = make_pod("a")
        layout.make_pod(self.pod.metadata.uid)
        self.agent = AGENT
        self.services: list[Service] = []
        self.made = PodNames(layout, lambda: self.agent, self.etc, services=lambda: self.services)

    def files(self, *volumes: Mount) -> dict[str, str]:
        made = self.made.make(self.pod, "127.128.0.2", volumes)
        return {str(Path(one.path).relative_to(self.etc)): one.source.read_text() for one in made}

    def resolver(self) -> list[str]:
        return self.files().get("resolv.conf", "").splitlines()


@pytest.fixture
def names(tmp_path: Path, layout: Layout, monkeypatch: pytest.MonkeyPatch) -> Names:
    monkeypatch.setattr("controlplane.base.host.low_ports.first_allowed", lambda: 0)  # the DNS server has port 53
    return Names(tmp_path, layout)


def test_a_pod_asks_its_agent_and_while_that_is_away_the_hosts_resolvers(
    names: Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.dns.pod_names._ONE_BY_ONE", True)
    assert names.resolver() == [
        f"nameserver {AGENT}", "nameserver 10.0.0.2", "nameserver 10.0.0.3", f"{CLUSTER} example",
        "options timeout:1 rotate ndots:5",
    ]  # fmt: skip


def test_where_all_resolvers_are_asked_at_once_there_is_only_the_agent(
    names: Names, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.dns.pod_names._ONE_BY_ONE", False)
    assert [line for line in names.resolver() if line.startswith("nameserver")] == [f"nameserver {AGENT}"]


def test_the_policy_default_and_the_hosts_network_mean_the_hosts_resolver(names: Names) -> None:
    names.pod.spec.dnsPolicy = "Default"
    assert "resolv.conf" not in names.files()
    names.pod.spec.dnsPolicy, names.pod.spec.hostNetwork = "ClusterFirst", True
    assert "resolv.conf" not in names.files()
    names.pod.spec.dnsPolicy = "ClusterFirstWithHostNet"
    assert names.resolver()[0] == f"nameserver {AGENT}"


@pytest.mark.parametrize(
    ("host", "pods"),
    [
        ("files myhostname resolve [!UNAVAIL=return] dns", "files myhostname dns"),
        ("files mdns4_minimal [NOTFOUND=return] dns # as installed", "files dns"),
        ("files  resolve[!UNAVAIL=return]", "files dns"),
        ("resolve dns [!UNAVAIL=return] files", "dns [!UNAVAIL=return] files"),
    ],
)
def test_names_are_looked_for_where_resolv_conf_says(names: Names, host: str, pods: str) -> None:
    """With such lines, the C library asks systemd-resolved or the network first, and stops there."""
    (names.etc / "nsswitch.conf").write_text(f"passwd: files\nhosts: {host}\nnetworks: files\n")
    assert names.files()["nsswitch.conf"] == f"passwd: files\nhosts: {pods}\nnetworks: files\n"
    names.pod.spec.dnsPolicy = "Default"
    assert "nsswitch.conf" not in names.files()


def test_without_a_resolver_of_the_node_pods_have_the_hosts(names: Names) -> None:
    names.agent = ""
    assert names.files().keys() == {"hosts", "hostname"}


def test_the_policy_none_takes_what_the_pod_says_only(names: Names) -> None:
    names.pod.spec.dnsPolicy = "None"
    config = names.pod.spec.dnsConfig
    config.nameservers.append("10.9.9.9")
    config.searches.append("corp")
    config.options.add(name="ndots", value="2")
    config.options.add(name="edns0")
    assert names.resolver() == ["nameserver 10.9.9.9", "search corp", "options ndots:2 edns0"]


def test_what_the_pod_says_is_added_to_other_policies(names: Names) -> None:
    names.pod.spec.dnsPolicy = "Default"
    names.pod.spec.dnsConfig.searches.append("corp")
    names.pod.spec.dnsConfig.options.add(name="timeout", value="3")
    assert names.resolver() == [
        "nameserver 10.0.0.2", "nameserver 10.0.0.3", "search example corp", "options timeout:3 rotate"
    ]  # fmt: skip


def test_text_that_earlier_releases_took_adds_no_lines(names: Names) -> None:
    names.pod.spec.dnsPolicy = "None"
    names.pod.spec.dnsConfig.nameservers.extend(["10.9.9.9\nsearch x", "10.9.9.8"])
    names.pod.spec.hostAliases.add(ip="10.0.0.9", hostnames=["a\n10.0.0.8 b"])
    assert names.resolver() == ["nameserver 10.9.9.8"]
    assert "10.0.0." not in names.files()["hosts"]


def test_hosts_has_the_pod_its_aliases_and_what_the_host_knows(names: Names) -> None:
    names.pod.spec.hostname, names.pod.spec.subdomain = "db-0", "db"
    names.pod.spec.hostAliases.add(ip="10.0.0.9", hostnames=["old", "older"])
    files = names.files()
    assert files["hosts"].splitlines()[7:] == [
        "127.128.0.2\tdb-0.db.default.svc.cluster.local\tdb-0", "", "# Entries added by HostAliases.",
        "10.0.0.9\told\tolder", "127.0.0.1 localhost",
    ]  # fmt: skip
    assert files["hostname"] == "db-0\n"


def test_on_the_hosts_network_a_pod_has_the_hosts_name(names: Names) -> None:
    names.pod.spec.hostNetwork = True
    names.pod.spec.hostAliases.add(ip="10.0.0.9", hostnames=["old"])
    first = "# Kubernetes-managed hosts file (host network).\n"
    assert names.files() == {"hosts": f"{first}127.0.0.1 localhost\n\n# Entries added by HostAliases.\n10.0.0.9\told\n"}


def test_an_nsswitch_conf_that_does_is_left_alone(names: Names) -> None:
    (names.etc / "nsswitch.conf").write_text("hosts:   files dns [!UNAVAIL=return] nis\n")
    assert "nsswitch.conf" not in names.files()


def test_volumes_in_the_same_place_win_and_missing_files_stay_missing(names: Names, tmp_path: Path) -> None:
    assert names.files(Mount(str(names.etc / "hosts"), tmp_path)).keys() == {"resolv.conf", "hostname"}
    assert names.files(Mount(str(names.etc), tmp_path)) == {}
    (names.etc / "hostname").unlink()
    assert names.files().keys() == {"resolv.conf", "hosts"}


def test_everybody_in_the_pod_may_read_the_files(names: Names, layout: Layout) -> None:
    names.files()
    modes = {path.stat().st_mode & 0o777 for path in layout.etc(names.pod.metadata.uid).iterdir()}
    assert modes == {0o644}


def a_service(name: str, ip: str, namespace: str = "default") -> Service:
    service = Service()
    service.metadata.name, service.metadata.namespace, service.spec.clusterIP = name, namespace, ip
    return service


def test_without_a_resolver_of_the_node_hosts_has_the_services(names: Names) -> None:
    """Regression: only root may open the DNS port, so the first cluster of most users resolved no Service names."""
    names.services = [a_service("cart", "127.1.0.1"), a_service("db", "127.1.0.2", "b"), a_service("peers", "None")]
    assert "cart" not in names.files()["hosts"]
    names.agent = ""
    host, *services = names.files()["hosts"].splitlines()[8:]
    assert host == "127.0.0.1 localhost"
    assert services == [
        "127.1.0.1 cart.default.svc.cluster.local cart.default.svc cart.default cart",
        "127.1.0.2 db.b.svc.cluster.local db.b.svc db.b",
    ]
    names.pod.spec.dnsPolicy = "Default"
    assert "cart" not in names.files()["hosts"]


def test_containers_that_run_see_new_services_in_hosts(names: Names, layout: Layout) -> None:
    names.agent = ""
    names.files()
    seen = layout.etc(names.pod.metadata.uid) / "hosts"
    names.services = [a_service("cart", "127.1.0.1")]
    with seen.open() as open_file:  # a mount also refers to the file and not to its name
        names.made.follow([(names.pod, "127.128.0.2")])
        assert "127.1.0.1 cart.default.svc.cluster.local" in open_file.read()
    names.agent = AGENT  # the resolver's port is free now
    names.made.follow([(names.pod, "127.128.0.2")])
    assert "cart" not in seen.read_text()


def test_a_pod_without_containers_yet_has_no_hosts_to_follow(names: Names, layout: Layout) -> None:
    names.agent = ""
    names.made.follow([(names.pod, "127.128.0.2")])
    assert not layout.etc(names.pod.metadata.uid).exists()


def test_the_next_agent_leaves_the_services_in_hosts_until_it_knows_them(names: Names, layout: Layout) -> None:
    """The control plane may be unavailable while an agent is replaced."""
    names.agent, names.services = "", [a_service("cart", "127.1.0.1")]
    names.files()
    seen = layout.etc(names.pod.metadata.uid) / "hosts"
    known: list[Service] | None = None
    again = PodNames(layout, lambda: names.agent, names.etc, services=lambda: known)
    again.follow([(names.pod, "127.128.0.2")])
    assert "cart" in seen.read_text()
    names.agent, known = AGENT, []  # the resolver may get its port
    again.follow([(names.pod, "127.128.0.2")])
    assert "cart" not in seen.read_text()
