"""A machine that was installed by the manual survives the bad days of its host. Only outcomes count, not times."""

from __future__ import annotations

import sys
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

from chaos.cluster.machines import machines_on
from controlplane.qd.local_cluster.containerd_image import IMAGE, find_busybox, write_archive
from controlplane.qd.local_cluster.faults.hosts import OUTSIDE
from tests.conftest import not_run
from tests.e2e.images_support import PrivateRegistry
from tests.real_host import disk
from tests.real_host.guest import Guest, eventually
from tests.real_host.proxy import PASSWORD, proxy_to
from tests.real_host.site import DATA, GUEST, NODE, REGISTRY, Site

pytestmark = [
    pytest.mark.long,
    pytest.mark.hosts,
    pytest.mark.timeout(3600),
    pytest.mark.needs("debootstrap", "debootstrap"),
    pytest.mark.needs("docker-registry", "docker-registry"),
    pytest.mark.needs("kubectl", "kubernetes-client"),
    pytest.mark.needs("qemu-system-x86_64", "qemu-system-x86"),
    pytest.mark.needs("skopeo", "skopeo"),
    pytest.mark.needs("ssh", "openssh-client"),
]

#: Ends the guest at once, without a sync. Unlike a cut from outside, it hits the moment that a script has chosen.
_CUT_POWER = "echo b >/proc/sysrq-trigger"
#: This fills several of restic's packs, so that restic still runs when the first one is in the place.
_LARGE_BYTES = 60_000_000
#: Suspends restic when it has begun to write the first backup, which can end before `qd backup enable` does.
_FREEZE_BACKUP = """
mkdir /media/backups; qd backup enable /media/backups >/media/secret 2>/dev/console &
until [ -s /media/secret ]; do sleep 0.2; done
until find /media/backups -path '*/volumes/data/*' -size +100k | grep -q .; do sleep 0.05; done
kill -STOP $(pidof restic) && sync /media/secret"""
#: Suspends a renewal when the replica's new key is on the disk, and its new certificate is not.
_FREEZE_RENEWAL = f"""
cd {DATA}/pki/members; touch /run/began; qd certs renew & renewal=$!
chrt --fifo --pid 1 $BASHPID
until [ {GUEST}.key -nt /run/began ]; do read -t 0.0005; done < <(sleep infinity)
kill -STOP $renewal; sync .; ls -lA --full-time; sleep 0.1"""
_PROBE = """
import asyncio, sys
from controlplane.network.follower import answers
sys.exit(not asyncio.run(answers(*sys.argv[1:])))
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Iterator[Site]:
    if (busybox := find_busybox()) is None:
        not_run("no static busybox (package busybox-static)")
    folder, images = tmp_path_factory.mktemp("guest"), tmp_path_factory.mktemp("images")
    base = disk.debian(pytestconfig.cache.mkdir("real-host"))
    with machines_on(tmp_path_factory.mktemp("machines"), [NODE], network=479) as machines, ExitStack() as stack:
        registry = PrivateRegistry(tmp_path_factory.mktemp("registry"))
        stack.callback(registry.stop)
        write_archive(images / "busybox.tar", busybox)
        registry.push(images / "busybox.tar", "web:1")
        hosts = machines.hosts
        guest = Guest(folder, hosts, hosts.free_address(10))
        disk.build(base, folder, name=GUEST, address=guest.address, gateway=hosts.free_address(250))
        stack.callback((folder / "disk").unlink)
        stack.callback(guest.cut_power)
        guest.boot()
        guest.run("uname -r; systemctl --version | head -1; python -V; test -e /sys/fs/cgroup/cgroup.controllers")
        made = Site(guest, machines)
        made.install(stack.enter_context(proxy_to(registry.address, address=hosts.address(OUTSIDE))))
        made.join(NODE, f"--node-arg=--images={images}")
        made.deploy(GUEST, f"{REGISTRY}/web:1")
        made.deploy(NODE, IMAGE)
        made.wait_healthy()
        yield made
        guest.run(f"journalctl -u quarterdeck --no-pager; tail -n 200 {DATA}/log/*.log")
        _check_uninstall(guest)


def _check_uninstall(guest: Guest) -> None:
    guest.run("qd uninstall --delete-volumes --yes")
    assert guest.run("find /etc/systemd /sys/fs/cgroup /var/lib -name 'quarterdeck*'") == ""
    assert "QUARTERDECK" not in guest.run("iptables -S")


def test_the_service_pulls_through_the_proxy_and_hides_its_password(site: Site) -> None:
    assert f"{REGISTRY}/web" in site.guest.run("COLUMNS=200 qd images list")
    public = "systemctl show quarterdeck; journalctl; find /etc/systemd -type f -perm -o=r | xargs cat"
    assert site.guest.ask(f"({public}) | grep -cF '{PASSWORD}'").stdout == "0\n"


def test_probes_pass_a_firewall_that_admits_only_the_machines(site: Site) -> None:
    assert "Anywhere" not in site.guest.run("ufw status | grep 7409")
    ranges = site.kubectl("get", "nodes", NODE, GUEST, "-o=jsonpath={.items[*].spec.podCIDR}").stdout.split()
    site.machines.run(NODE, sys.executable, "-c", _PROBE, *(one.partition("/")[0] for one in ranges))


def test_the_doctors_advice_opens_the_ports_of_an_ingress(site: Site) -> None:
    run = site.wait_healthy()
    site.kubectl("create", "ingress", "web", f"--rule=/*={GUEST}:80").check_returncode()
    eventually(lambda: site.guest.run("ss -Hltn sport = 443"), "the Ingress listens")
    fetch = ("curl", "--silent", "--noproxy", "*", "--max-time", "10", f"http://{site.guest.address}/run")
    assert site.machines.ask(OUTSIDE, *fetch).returncode != 0
    site.open_ports()
    eventually(lambda: run in site.machines.ask(OUTSIDE, *fetch).stdout, "the Ingress answers")
    site.kubectl("delete", "ingress", "web").check_returncode()


@pytest.mark.parametrize("verb", ["kill --kill-whom=main --signal=KILL", "reload", "restart"])
def test_pods_keep_running_while_the_service_starts_again(site: Site, verb: str) -> None:
    """Regression: systemd could not start the service again: "Failed to spawn executor: Device or resource busy"."""
    run = site.wait_healthy()
    site.replace_agent(f"systemctl {verb} quarterdeck")
    assert site.wait_healthy() == run


@pytest.mark.parametrize("script", ["ufw reload", "systemctl restart ufw", "systemctl restart systemd-networkd"])
def test_pods_are_reachable_after_the_host_has_rewritten_its_network(site: Site, script: str) -> None:
    run = site.wait_healthy()
    site.guest.run(script)
    assert site.wait_healthy() == run


def test_a_reboot_stops_the_service_before_the_pods_and_keeps_their_volumes(site: Site) -> None:
    site.in_pod(GUEST, "echo kept >/data/before-reboot")
    site.guest.end_with("systemctl reboot")
    site.guest.boot()
    site.wait_healthy()
    assert site.in_pod(GUEST, "cat /data/before-reboot") == "kept"
    stops = site.guest.run("journalctl --boot=-1 --output=cat | grep -oE '^Stopp[a-z]+ quarterdeck[a-z.-]+' | tail -3")
    assert stops.splitlines()[:2] == ["Stopped quarterdeck.service", "Stopping quarterdeck-pods.scope"]


@contextmanager
def _writing(site: Site) -> Iterator[set[str]]:
    """Create ConfigMaps in the background. Yield the growing set of the acknowledged ones."""
    acknowledged, is_over = set[str](), threading.Event()

    def write() -> None:
        while not is_over.wait(1):
            name = str(uuid.uuid4())
            acknowledged.update(site.kubectl("create", "configmap", name, "--validate=false", "-o=name").stdout.split())

    with ThreadPoolExecutor() as threads:
        writer = threads.submit(write)
        try:
            yield acknowledged
        finally:
            is_over.set()
    writer.result()


def test_a_power_cut_during_writes_a_backup_and_a_renewal_loses_nothing_acknowledged(site: Site) -> None:
    """One cut hits all three, because a boot takes minutes."""
    guest, restic = site.guest, "restic -r /media/backups/volumes -p /media/secret --no-lock"
    site.in_pod(GUEST, f"echo kept | dd of=/data/synced conv=fsync && head -c {_LARGE_BYTES} /dev/urandom >/data/large")
    guest.run(_FREEZE_BACKUP)
    with _writing(site) as acknowledged:
        guest.end_with(f"{_FREEZE_RENEWAL}; echo lost >/srv/unsynced; {_CUT_POWER}")
        guest.boot()
    assert "lost" not in guest.ask("cat /srv/unsynced").stdout, "the cut must lose unsynced files"
    site.wait_healthy()
    assert acknowledged
    assert acknowledged <= set(site.kubectl("get", "configmaps", "-o=name").stdout.split())
    assert site.in_pod(GUEST, "cat /data/synced") == "kept"
    guest.run("qd backup now")
    guest.run(f"{restic} restore latest --verify --target /srv/files")
    assert guest.run("find /srv/files -name synced | xargs cat") == "kept"


def test_the_command_and_the_service_explain_a_changed_python(site: Site) -> None:
    guest, advice = site.guest, f"-m venv --upgrade {disk.ENVIRONMENT}"
    journal = "journalctl -u quarterdeck --output=cat --lines=30"
    python = guest.run("readlink /usr/bin/python3")
    try:
        guest.run(f"ln -sf {disk.OTHER_PYTHON} /usr/bin/python3 && systemctl restart quarterdeck")
        said = guest.ask("qd status").stdout
        assert advice in said
        eventually(lambda: advice in guest.run(journal), "the service names the new Python")
        assert "Traceback" not in said + guest.run(journal)
        guest.run("rm /usr/bin/python3")
        eventually(lambda: "install Quarterdeck again" in guest.run(journal), "the service names the missing Python")
    finally:
        guest.run(f"ln -sf {python} /usr/bin/python3")
    site.wait_healthy()
