"""DNS names of Services and pods."""

from tests.conformance.objects import Space, client, service


def ends(at, ask, words, wanted, seconds=30):
    """Wait until dig's short answer has exactly the wanted lines."""
    return at.api.wait(
        lambda: set((ask(f"dig +short +search {words}") or "").split("\n")) == wanted, seconds, f"dig {words}: {wanted}"
    )


def two(at):
    """Create a client pod with a headless and a regular Service. Return its shell, its address and the cluster IP."""
    port = [{"name": "http", "port": 80, "protocol": "TCP"}]
    at.create("services", service("headless", "client", port, clusterIP="None"))
    ip = at.create("services", service("regular", "client", port))["spec"]["clusterIP"]
    ask = client(at)
    return ask, at.get("pods", "client")["status"]["podIP"], ip


def test_dns_cluster(at):
    """[sig-network] DNS should provide DNS for the cluster"""
    ip = Space(at.api, "default").get("services", "kubernetes")["spec"]["clusterIP"]
    ask = client(at)
    for words in (
        "kubernetes.default.svc.cluster.local A",
        "+tcp kubernetes.default.svc.cluster.local A",
        "kubernetes.default A",
    ):
        ends(at, ask, words, {ip})


def test_dns_hosts(at):
    """[sig-network] DNS should provide /etc/hosts entries for the cluster"""
    ask = client(at, hostname="me", subdomain="sub")
    ip, full = at.get("pods", "client")["status"]["podIP"], f"me.sub.{at.ns}.svc.cluster.local"
    assert ask("hostname -f") == full
    for name in ("me", full):
        assert ask(f"getent -s hosts:files ahostsv4 {name} | head -1").split()[0] == ip


def test_dns_services(at):
    """[sig-network] DNS should provide DNS for services"""
    ask, mine, other = two(at)
    for name, ip in (("headless", mine), ("regular", other)):
        full = f"{name}.{at.ns}.svc.cluster.local"
        for way in ("", "+tcp "):
            ends(at, ask, f"{way}{full} A", {ip})
            answer = at.api.wait(
                lambda way=way, full=full: ask(f"dig +short {way}_http._tcp.{full} SRV"), 30, f"SRV of {name}"
            ).split()
            assert answer[2] == "80"
            assert answer[3].endswith(f"{full}.")
            ends(at, ask, f"{answer[3]} A", {ip})
    ends(at, ask, f"-x {other}", {f"regular.{at.ns}.svc.cluster.local."})


def test_dns_partial(at):
    """[sig-network] DNS should resolve DNS of partial qualified names for services"""
    ask, mine, other = two(at)
    for name, ip in (("headless", mine), ("regular", other)):
        for partial in (name, f"{name}.{at.ns}", f"{name}.{at.ns}.svc"):
            ends(at, ask, f"{partial} A", {ip})
        assert (
            at.api.wait(
                lambda name=name: ask(f"dig +short +search _http._tcp.{name}.{at.ns}.svc SRV"), 30, f"SRV of {name}"
            ).split()[2]
            == "80"
        )


def test_dns_hostname(at):
    """[sig-network] DNS should provide DNS for pods for Hostname"""
    at.create("services", service("sub", "client", clusterIP="None"))
    ask = client(at, hostname="me", subdomain="sub")
    ip = at.get("pods", "client")["status"]["podIP"]
    ends(at, ask, f"me.sub.{at.ns}.svc.cluster.local A", {ip})
    assert ask("getent ahostsv4 me | head -1").split()[0] == ip


def test_dns_subdomain(at):
    """[sig-network] DNS should provide DNS for pods for Subdomain"""
    at.create("services", service("sub", "client", clusterIP="None"))
    ask = client(at, hostname="me", subdomain="sub")
    ip = at.get("pods", "client")["status"]["podIP"]
    for name in ("me.sub", "sub"):
        ends(at, ask, f"{name}.{at.ns}.svc.cluster.local A", {ip})


def test_dns_external_name(at):
    """[sig-network] DNS should provide DNS for ExternalName services"""
    ask, full = client(at), f"web.{at.ns}.svc.cluster.local"
    at.create(
        "services",
        {
            "metadata": {"name": "web"},
            "spec": {"type": "ExternalName", "externalName": f"one.{at.ns}.svc.cluster.local"},
        },
    )
    ends(at, ask, f"{full} CNAME", {f"one.{at.ns}.svc.cluster.local."})
    at.patch("services", "web", {"spec": {"externalName": f"two.{at.ns}.svc.cluster.local"}})
    ends(at, ask, f"{full} CNAME", {f"two.{at.ns}.svc.cluster.local."}, 60)
    ip = at.patch("services", "web", {"spec": {"type": "ClusterIP", "externalName": None, "ports": [{"port": 80}]}})[
        "spec"
    ]["clusterIP"]
    ends(at, ask, f"{full} A", {ip}, 60)


def test_dns_config(at):
    """[sig-network] DNS should support configurable pod DNS nameservers"""
    config = {
        "nameservers": ["192.0.2.53"],
        "searches": ["resolv.example.com"],
        "options": [{"name": "ndots", "value": "2"}],
    }
    phase, log = at.api.run(at.ns, "one", "cat /etc/resolv.conf", dnsPolicy="None", dnsConfig=config)
    assert phase == "Succeeded"
    lines = sorted(" ".join(line.split()) for line in log.splitlines() if line.strip())
    assert lines == ["nameserver 192.0.2.53", "options ndots:2", "search resolv.example.com"]
