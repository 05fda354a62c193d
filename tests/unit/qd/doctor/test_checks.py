"""Each check of `qd doctor` finds its problem on a fake machine, and names the command that fixes it."""

from __future__ import annotations

import resource
import socket
import threading
from collections.abc import Mapping
from http.server import BaseHTTPRequestHandler, HTTPServer
from ipaddress import IPv4Network
from pathlib import Path

import pytest

from controlplane.base.clock import ManualClock, SystemClock
from controlplane.base.host import subordinate_ids
from controlplane.base.host.user_namespaces import explain
from controlplane.local.pki import Pki
from controlplane.network.commands import NetworkError
from controlplane.network.kernel import STATE_FOLDER, MachineNetwork
from controlplane.qd.doctor import checkup, clock, firewall, network, system
from controlplane.qd.doctor.check import CheckReport, Host, MachineRole
from controlplane.qd.machine.requirements import HostFacts
from controlplane.qd.machine.settings import MachineSettings

PODS = "240.42.0.0/16"
UFW = """-P INPUT DROP
-P FORWARD DROP
-A ufw-before-input -i lo -j ACCEPT
-A ufw-before-input -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A ufw-before-input -p udp -m udp --sport 67 --dport 68 -j ACCEPT
-A ufw-before-output -o lo -j ACCEPT
-A ufw-user-input -p tcp -m tcp --dport 22 -j ACCEPT
"""
ADDRESSES = {"ip -o": "2: eth0    inet 10.0.0.5/24 brd 10.0.0.255 scope global eth0"}
ALLOW_TCP = "sudo ufw allow from 10.0.0.0/24 to any port 7409:7414 proto tcp"
ALLOW_UDP = "sudo ufw allow from 10.0.0.0/24 to any port 7409:7410 proto udp"
ALLOW_BOTH = f"{ALLOW_TCP} && {ALLOW_UDP}"
NFT = """table inet filter {
\tchain input {
\t\ttype filter hook input priority filter; policy drop;
\t\tiif "lo" accept
\t\tct state established,related accept
\t\t%s
\t}
}
"""


def host(
    root: Path,
    files: Mapping[str, str] | None = None,
    outputs: Mapping[str, str] | None = None,
    *,
    programs: str = "apt-get ip nft",
    is_root: bool = True,
) -> Host:
    """A machine with these files. ``outputs`` maps the beginnings of commands to their output; others fail."""
    for name, text in (files or {}).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)

    def run(*command: str) -> str:
        for start, output in (outputs or {}).items():
            if " ".join(command).startswith(start):
                return output
        raise NetworkError(f"{command[0]} is missing")

    return Host(is_root, root, run, lambda name: name if name in programs.split() else None)


def fixes(checked: CheckReport) -> list[str]:
    return [defect.fix for defect in checked.defects]


def test_apparmors_restriction_is_named_with_its_sysctl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ubuntu = host(tmp_path, {"proc/sys/kernel/apparmor_restrict_unprivileged_userns": "1"}, is_root=False)
    monkeypatch.setattr(system, "find_obstacle", lambda: explain(tmp_path / "proc/sys"))
    (defect,) = system.user_namespaces(MachineRole(tmp_path), ubuntu).defects
    assert "AppArmor" in defect.what
    assert "sysctl -w kernel.apparmor_restrict_unprivileged_userns=0" in defect.fix
    assert not system.user_namespaces(MachineRole(tmp_path), host(tmp_path, outputs={"unshare": ""})).defects


def test_missing_subordinate_ids_get_a_package_or_a_free_range(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    none = subordinate_ids.SubordinateIds(why_none="/etc/subuid has no range for the user 1001")
    monkeypatch.setattr(subordinate_ids, "find", lambda: none)
    files = {"etc/subuid": "first:100000:65536\n# a comment", "etc/subgid": "first:200000:65536"}
    for programs, fix in (
        ("apt-get", "sudo apt-get install uidmap"),
        ("dnf", "sudo dnf install shadow-utils"),
        ("newuidmap newgidmap", 'sudo usermod --add-subuids 265536-331071 --add-subgids 265536-331071 "$(id -un)"'),
    ):
        assert fixes(system.uidmap(MachineRole(tmp_path), host(tmp_path, files, programs=programs, is_root=False))) == [
            fix
        ]


UNIFIED = "1 1 0:1 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw"


@pytest.mark.parametrize(
    ("mounts", "controllers", "fix"),
    [
        (UNIFIED, "cpu memory pids", None),
        (f"1 1 0:1 / /a rw - cgroup c rw,memory\n1 1 0:1 / /b rw - cgroup c rw,cpu,cpuacct\n{UNIFIED}", "", None),
        (UNIFIED, "cpu pids", "cgroup_enable=memory"),
        (UNIFIED.replace("rw -", "ro -"), "cpu memory", "--privileged"),
        ("1 1 0:1 / /proc rw - proc proc rw", "", "mount -t cgroup2"),
    ],
)
def test_control_groups(tmp_path: Path, mounts: str, controllers: str, fix: str | None) -> None:
    machine = host(tmp_path, {"proc/self/mountinfo": mounts, "sys/fs/cgroup/cgroup.controllers": controllers})
    found = fixes(system.kernel_control_groups(MachineRole(tmp_path), machine))
    assert [fix in one for one in found] == ([True] if fix else [])


@pytest.mark.parametrize("group", ["/sys/fs/cgroup/system.slice/quarterdeck-pods.scope/quarterdeck-pods-1a", ""])
def test_a_running_agent_without_a_control_group_is_a_defect(tmp_path: Path, group: str) -> None:
    """Regression: the kernel had control groups, so the doctor was content, but CPU limits had no effect."""
    files = {
        "proc/self/mountinfo": UNIFIED,
        "sys/fs/cgroup/cgroup.controllers": "cpu memory",
        f"{group.lstrip('/') or 'elsewhere'}/cpu.max": "max 100000",
    }
    report = system.control_groups(MachineRole(tmp_path), host(tmp_path, files, {"find": group}))
    assert len(report.defects) == (0 if group else 1)


def test_only_a_low_hard_limit_of_open_files_is_a_problem(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for limits, count in (((1024, 524_288), 0), ((1024, 4096), 1)):
        monkeypatch.setattr(resource, "getrlimit", lambda _, limits=limits: limits)
        assert len(system.open_files(MachineRole(tmp_path), host(tmp_path)).defects) == count


def test_a_slow_disk_is_named_with_its_latency_and_no_file_is_left(tmp_path: Path, monkeypatch) -> None:
    time = ManualClock()
    monkeypatch.setattr(system.os, "fdatasync", lambda _: time.advance(0.04))
    found = system.disk(MachineRole(tmp_path / "not" / "yet", is_local=True), host(tmp_path), time)
    assert "takes 40.0 ms" in found.defects[-1].what
    assert not list(tmp_path.iterdir())


def test_forwarding_is_a_problem_if_it_is_off_while_pods_run_or_a_file_turns_it_off(tmp_path: Path) -> None:
    fresh = host(tmp_path, {"proc/sys/net/ipv4/ip_forward": "0"})
    assert fixes(network.forwarding(MachineRole(tmp_path, pods=PODS), fresh)) == []
    running = MachineRole(tmp_path, pods=PODS, is_running=True)
    assert fixes(network.forwarding(running, fresh)) == ["sudo sysctl -w net.ipv4.ip_forward=1"]
    hardened = host(tmp_path, {"etc/sysctl.d/50-hard.conf": "net.ipv4.ip_forward = 0"}, programs="apt-get ip")
    assert fixes(network.forwarding(MachineRole(tmp_path, pods=PODS), hardened)) == [
        "sudo apt-get install nftables",
        "sudo sed -i '/ip_forward/d' /etc/sysctl.d/50-hard.conf",
    ]
    overruled = host(tmp_path, {"etc/sysctl.d/99-mine.conf": "net.ipv4.ip_forward=1"})
    assert fixes(network.forwarding(MachineRole(tmp_path, pods=PODS), overruled)) == []


@pytest.mark.parametrize(
    ("rules", "expected"),
    [
        (UFW, [ALLOW_BOTH]),
        (UFW + "-A ufw-user-input -p tcp -m multiport --dports 80,7400:7500 -j ACCEPT", [ALLOW_UDP]),
        (UFW + "-A ufw-user-input -s 10.0.0.0/24 -j ACCEPT", []),
        (UFW + "-A ufw-user-input -s 10.0.0.6/32 -j ACCEPT", []),
        (UFW + "-A ufw-user-input -i eth+ -j ACCEPT", []),
        (UFW + "-A ufw-user-input ! -i wan0 -j ACCEPT", []),
        (UFW + "-A ts-input -i tailscale0 -j ACCEPT", [ALLOW_BOTH]),
        (UFW + "-A ufw-user-input -i wg0 -p tcp -m multiport --dports 7409:7414 -j ACCEPT", [ALLOW_BOTH]),
        (UFW + "-A ufw-user-input -s 172.17.0.0/16 -j ACCEPT", [ALLOW_BOTH]),
        ("-P INPUT ACCEPT\n-P FORWARD DROP", []),
    ],
)
def test_ports_that_iptables_closes(tmp_path: Path, rules: str, expected: list[str]) -> None:
    """Regression: a rule for any interface counted as open ports, and the advice opened the ports to every source."""
    machine = host(tmp_path, outputs={"iptables": rules, **ADDRESSES})
    assert fixes(firewall.rules(MachineRole(tmp_path, address="10.0.0.5"), machine)) == expected


def test_the_advice_includes_replicas_in_other_subnets(tmp_path: Path) -> None:
    role = MachineRole(tmp_path, address="10.0.0.5", replicas=["10.0.0.6:7410", "10.9.0.1:7410"])
    (fix,) = fixes(firewall.rules(role, host(tmp_path, outputs={"iptables": UFW, **ADDRESSES})))
    assert {command.split()[4] for command in fix.split(" && ")} == {"10.0.0.0/24", "10.9.0.1/32"}


@pytest.mark.parametrize(("module", "expected"), [("node.ingress", ["sudo ufw allow 443/tcp"]), ("http.server", [])])
def test_closed_ports_of_an_ingress_are_named(tmp_path: Path, module: str, expected: list[str]) -> None:
    rules = UFW + "".join(f"-A ufw-user-input -p {one} --dports 80,7409:7414 -j ACCEPT\n" for one in ("tcp", "udp"))
    sockets = "".join(f'LISTEN 0 128 10.0.0.5:{port} 0.0.0.0:* users:(("python",pid=7,fd=9))\n' for port in (80, 443))
    files = {"proc/7/cmdline": f"python\0-m\0{module}\0"}
    machine = host(tmp_path, files, {"iptables": rules, "ss": sockets, **ADDRESSES})
    assert fixes(firewall.rules(MachineRole(tmp_path, address="10.0.0.5"), machine)) == expected


@pytest.mark.parametrize(
    ("rule", "is_open"),
    [
        ("", False),
        ('iifname "tailscale0" accept', False),
        ("ip6 saddr fe80::/10 accept", False),
        ('iifname { "wg0", "eth0" } accept', True),
        ("ip saddr { 10.0.0.6, 10.0.0.7 } accept", True),
        ("ip saddr @machines accept", True),
    ],
)
def test_ports_that_nftables_closes(tmp_path: Path, rule: str, is_open: bool) -> None:
    table = NFT % f"tcp dport {{ 22, 7409-7414 }} accept\n\t\t{rule}"
    machine = host(tmp_path, outputs={"nft list tables": "table inet filter", "nft list table": table, **ADDRESSES})
    fix = "sudo nft insert rule inet filter input ip saddr 10.0.0.0/24 udp dport 7409-7410 accept"
    assert fixes(firewall.rules(MachineRole(tmp_path, address="10.0.0.5"), machine)) == ([] if is_open else [fix])


def test_the_agents_report_about_large_packets_is_shown(tmp_path: Path) -> None:
    """Regression: with a wrong MTU, the doctor only said that the replicas can be reached."""
    assert not network.pod_network(MachineRole(tmp_path), host(tmp_path)).defects
    MachineNetwork(tmp_path / "node" / STATE_FOLDER).record_problem("Give the machines the same MTU")
    assert "MTU" in network.pod_network(MachineRole(tmp_path), host(tmp_path)).defects[0].what


def test_a_used_port_is_named_with_its_program_and_a_free_port(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        (defect,) = network.ports(MachineRole(tmp_path, address="127.0.0.1", port=port - 1), host(tmp_path)).defects
    assert f"TCP port {port} is used by " in defect.what
    assert defect.fix.startswith("qd server --port ")


def test_a_clock_that_differs_from_a_replicas_or_has_no_time_server_is_named(tmp_path: Path) -> None:
    class Late(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response_only(200)
            self.send_header("Date", self.date_time_string(SystemClock().wall_ms() / 1000 - 3_600))
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Late) as replica:
        serving = threading.Thread(target=replica.handle_request)
        serving.start()
        role = MachineRole(tmp_path, replicas=[f"127.0.0.1:{replica.server_port - 1}"])
        ahead, drifting = clock.wall_clock(role, host(tmp_path, outputs={"timedatectl": "no\n"})).defects
        serving.join()
    assert "s ahead of that of 127.0.0.1" in ahead.what
    assert drifting.fix == "sudo timedatectl set-ntp true"


def test_certificates_that_are_not_valid_yet_are_named(tmp_path: Path) -> None:
    Pki.create(tmp_path / "pki")
    assert not clock.certificates(MachineRole(tmp_path), host(tmp_path)).defects
    found = clock.certificates(MachineRole(tmp_path), host(tmp_path), ManualClock(wall_ms=1_000_000))
    assert ["certs renew" in fix for fix in fixes(found)] == [True, True]


def test_a_check_that_fails_is_a_warning_and_the_others_still_run(tmp_path: Path, monkeypatch) -> None:
    def broken(*_: object) -> CheckReport:
        raise OSError("no such luck")

    monkeypatch.setattr(system, "uidmap", broken)
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1024, 1024))
    said = "\n".join(checkup.warnings(MachineRole(tmp_path, is_local=True), host(tmp_path, outputs={"unshare": ""})))
    assert "warning: uidmap: the check has failed: no such luck" in said
    assert "warning: open files: the hard limit of 1,024" in said
    assert "to fix this: sudo prlimit" in said


@pytest.mark.parametrize("ports", ["7409:7414", "7409:7414,10250"])
def test_a_closed_kubelet_port_gets_advice_and_passes_the_check(tmp_path: Path, ports: str) -> None:
    rules = UFW + "".join(f"-A ufw-user-input -p {one} --dports {ports} -j ACCEPT\n" for one in ("tcp", "udp"))
    machine = host(tmp_path, outputs={"iptables": rules, **ADDRESSES})
    report = firewall.rules(MachineRole(tmp_path, address="10.0.0.5"), machine)
    assert not report.defects
    assert ("ufw allow from 10.0.0.0/24 to any port 10250 proto tcp" in report.note) == ("10250" not in ports)


@pytest.mark.parametrize(
    ("listener", "options", "warns"),
    [
        ("/var/lib/kubelet/device-plugins/kubelet.sock", {}, True),
        ("/var/lib/kubelet/device-plugins/kubelet.sock", {"node_args": ["--pod-logs-dir=/var/log/qd/pods"]}, False),
        ("/var/lib/kubelet/device-plugins/kubelet.sock", {"kubelet": True}, False),
        ("/run/containerd/containerd.sock", {}, False),
    ],
)
def test_a_start_warns_of_a_kubelet_that_deletes_the_logs_of_pods(tmp_path, listener, options, warns) -> None:
    role = checkup.role_of_machine(tmp_path, {"address": "127.0.0.1", **options})
    machine = host(tmp_path, {"proc/net/unix": f"0: 2 0 10000 1 1 7 {listener}"}, {"unshare": ""})
    assert any("--pod-logs-dir" in one for one in checkup.warnings(role, machine)) == warns


@pytest.mark.parametrize(
    ("gained", "flags", "warns"),
    [("10.42.0.0/24", (), True), ("10.41.0.0/24", (), False), ("10.42.0.0/24", ("--runtime=cri",), False)],
)
def test_a_start_warns_of_a_hotspot_in_the_range_of_pods(tmp_path, monkeypatch, gained, flags, warns) -> None:
    monkeypatch.setattr(HostFacts, "inspect", lambda: HostFacts(root=True, networks=[IPv4Network(gained)]))
    MachineSettings("m1", "127.0.0.1", cluster_cidr="10.42.0.0/16", node_args=flags).save(tmp_path)
    said = checkup.warnings(checkup.role_of_machine(tmp_path, {}), host(tmp_path, outputs={"unshare": ""}))
    assert any("nmcli connection modify" in one for one in said) == warns


def test_a_closed_or_missing_tun_device_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    role = MachineRole(tmp_path)
    assert "modprobe tun" in fixes(system.tun_device(role, host(tmp_path, {})))[0]
    machine = host(tmp_path, {"dev/net/tun": ""})
    assert not fixes(system.tun_device(role, machine))
    monkeypatch.setattr("os.access", lambda *_: False)
    assert fixes(system.tun_device(role, machine)) == ["sudo chmod 666 /dev/net/tun"]


@pytest.mark.quick
def test_the_clock_check_waits_only_briefly_for_a_silent_replica(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits_s = []

    def connect(_address: object, timeout_s: float, *_: object) -> None:
        limits_s.append(timeout_s)
        raise TimeoutError

    monkeypatch.setattr(socket, "create_connection", connect)
    role = MachineRole(tmp_path, replicas=["127.0.0.1:1"])
    assert not clock.wall_clock(role, host(tmp_path, outputs={"timedatectl": "yes\n"})).defects
    assert 0 < limits_s[0] <= 10


@pytest.mark.quick
def test_the_delay_of_an_answer_does_not_count_as_a_difference_of_the_clocks(tmp_path: Path) -> None:
    ours = ManualClock(wall_ms=SystemClock().wall_ms())

    class Slow(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            ours.advance(20)
            self.send_response_only(200)
            self.send_header("Date", self.date_time_string(ours.wall_ms() // 1000))
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Slow) as replica:
        serving = threading.Thread(target=replica.handle_request)
        serving.start()
        role = MachineRole(tmp_path, replicas=[f"127.0.0.1:{replica.server_port - 1}"])
        report = clock.wall_clock(role, host(tmp_path, outputs={"timedatectl": "yes\n"}), ours)
        serving.join()
    assert not report.defects
