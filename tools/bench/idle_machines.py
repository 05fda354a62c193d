"""Measures three idle machines with the same pods. They run either ``qd server``, or Kubernetes' own programs.

Each machine is a network namespace with a whole control plane and a node. Both sides use TLS and their default timers.
All functions block, and need root.
"""

from __future__ import annotations

import json
import shlex
import sys
import time
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

import psutil

from chaos.cluster.kubelet_machine import KubeletMachine, remove_cgroup
from chaos.cluster.machines import PATIENCE_S, Machines, machines_on
from controlplane.base.security import identity
from controlplane.local.pki import Pki
from controlplane.qd.local_cluster import etcd
from controlplane.qd.local_cluster.containerd_image import IMAGE, find_busybox, write_archive
from controlplane.qd.local_cluster.kubeconfig import kubeconfig_of, save
from controlplane.qd.machine.settings import MachineSettings, pki_of
from controlplane.transport.tls import client_context
from node.runtime.control_groups import ControlGroups, own_groups
from tools.bench.apiserver import ACCOUNTS_KEY, server_flags, write_accounts_key
from tools.bench.peers import PEER

__all__ = ["measure"]

_NAMES: Final = ("m1", "m2", "m3")
#: The names of the DaemonSets. Each has a Service.
_APPS: Final = ("a", "b", "c")
_API_PORT: Final = 6443
_PODS_CIDR: Final = "10.244.0.0/16"
#: Time for the work that follows the start of the pods.
_SETTLE_S: Final = 10.0


def measure(folder: Path, kind: str, programs: Path, network: int, observed_s: float) -> tuple[float, int]:
    """Return the cores and the bytes of proportional memory (PSS) that all processes of a new cluster use.

    Args:
        folder: an empty folder for the machines.
        programs: the folder with Kubernetes' programs, or with the packages ``controlplane`` and ``node``.
        network: as in ``Hosts``.

    Raises:
        RuntimeError: the pods do not start, or a process has ended. A side that does less work would look better.
    """
    with ExitStack() as stack:
        stack.callback(_remove_pod_groups, folder)
        machines = stack.enter_context(machines_on(folder, _NAMES, network=network))
        machines.shares_mounts = True  # agents then have control groups, as on real machines
        _start_pods(*(_start_stock(machines, programs, stack) if kind == PEER else _start_ours(machines, programs)))
        time.sleep(_SETTLE_S)
        processes = _lasting_processes(machines)
        began_s, before_s = time.monotonic(), _cpu_s(processes)
        time.sleep(observed_s)
        if ended := [*(one for one in processes if not one.is_running()), *folder.glob("*/*.ended")]:
            raise RuntimeError(f"processes of the idle cluster have ended: {ended}")
        cores = (_cpu_s(processes) - before_s) / (time.monotonic() - began_s)
        return cores, sum(one.memory_full_info().pss for one in processes)


def _remove_pod_groups(folder: Path) -> None:
    for parent in (*own_groups("cpu"), *own_groups("memory")):
        for name in _NAMES:
            remove_cgroup(ControlGroups(parent, unified=False).pods_group(folder / name / "node"))


def _lasting_processes(machines: Machines) -> list[psutil.Process]:
    """Return all processes except short commands, such as iptables, whose time counts for their parents."""
    found = {int(pid) for name in _NAMES for pid in machines.pids(name)}
    time.sleep(1)
    return [one for one in psutil.process_iter() if one.pid in found]


def _cpu_s(processes: list[psutil.Process]) -> float:
    return sum(t.user + t.system + t.children_user + t.children_system for t in (one.cpu_times() for one in processes))


def _start_ours(machines: Machines, source: Path) -> tuple[str, Pki]:
    (images := machines.folder / "images").mkdir()
    busybox = find_busybox()
    assert busybox is not None, "the case has looked for it"
    write_archive(images / "busybox.tar", busybox)
    for name in _NAMES:
        machines.install(name, source)
    (first, *others), option = _NAMES, f"--node-arg=--images={images}"
    machines.found(first, option)
    for name in others:
        machines.join(name, first, option)
    settings = MachineSettings.load(machines.folder / first)
    assert settings is not None
    return settings.client, pki_of(machines.folder / first)


def _start_stock(machines: Machines, programs: Path, stack: ExitStack) -> tuple[str, Pki]:
    pki, addresses = Pki.create(machines.folder / "pki"), {name: machines.hosts.address(name) for name in _NAMES}
    write_accounts_key(machines.folder)
    members = ",".join(f"{name}=https://{address}:2380" for name, address in addresses.items())
    hosts = {name: KubeletMachine(machines.folder / name, machines.hosts, name) for name in _NAMES}
    for host in hosts.values():
        stack.callback(host.halt)
        host.boot()
    for name, host in hosts.items():
        own = pki.ensure(identity.member(name), [addresses[name]])
        client, peer = f"https://{addresses[name]}:2379", f"https://{addresses[name]}:2380"
        _spawn(
            host, Path(etcd.program("etcd")), f"--name={name}", "--data-dir=/var/lib/etcd", *etcd.tls_flags(own),
            f"--listen-client-urls={client}", f"--advertise-client-urls={client}", f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}", f"--initial-cluster={members}",
        )  # fmt: skip
        flags = server_flags(machines.folder, own, [client], addresses[name], _API_PORT)
        _spawn(host, programs / "kube-apiserver", *flags)
    for name, host in hosts.items():
        _start_clients(host, programs, addresses[name], pki)
    return f"{addresses[_NAMES[0]]}:{_API_PORT}", pki


def _start_clients(host: KubeletMachine, programs: Path, address: str, pki: Pki) -> None:
    """Start the other programs of a stock machine when its API server is ready."""
    endpoint, kubeconfig = f"{address}:{_API_PORT}", host.folder / "kubeconfig"
    _wait(f"the API server at {endpoint}", lambda: _request(endpoint, pki, "/readyz"))
    save(kubeconfig, kubeconfig_of("admin", pki.admin, {"own": {"server": f"https://{endpoint}"}}, current="own"))
    pods, key = f"--cluster-cidr={_PODS_CIDR}", host.folder.with_name(ACCOUNTS_KEY)
    for program, *flags in (
        ("kube-controller-manager", pods, "--allocate-node-cidrs", f"--service-account-private-key-file={key}"),
        ("kube-scheduler",),
        ("kubelet", f"--config={host.folder}/kubelet.d/machine.conf", f"--node-ip={address}"),
        ("kube-proxy", pods, "--conntrack-max-per-core=0"),  # that limit belongs to the real host
    ):
        _spawn(host, programs / program, f"--kubeconfig={kubeconfig}", *flags)


def _spawn(host: KubeletMachine, program: Path, *flags: str) -> None:
    stem = f'"$MACHINE"/{program.name}'
    host.ok(f"({shlex.join([str(program), *flags])}; touch {stem}.ended) > {stem}.log 2>&1 &")


def _start_pods(endpoint: str, pki: Pki) -> None:
    container = {"name": "web", "image": IMAGE, "command": ["httpd", "-f", "-p", "8080"]}
    core, sets = "/api/v1/namespaces/default", "/apis/apps/v1/namespaces/default/daemonsets"
    _wait("the controllers", lambda: _request(endpoint, pki, f"{core}/serviceaccounts/default"))
    for name in _APPS:
        labels = {"app": name}
        template = {"metadata": {"labels": labels}, "spec": {"containers": [container]}}
        for path, spec in (
            (sets, {"selector": {"matchLabels": labels}, "template": template}),
            (f"{core}/services", {"selector": labels, "ports": [{"port": 8080}]}),
        ):
            _request(endpoint, pki, path, {"metadata": {"name": name}, "spec": spec})

    def are_ready() -> bool:
        found = json.loads(_request(endpoint, pki, sets))["items"]
        return all(one["status"].get("numberReady") == len(_NAMES) for one in found)

    _wait("the pods", are_ready)


def _request(endpoint: str, pki: Pki, path: str, new: dict[str, Any] | None = None) -> bytes:
    body = None if new is None else json.dumps(new).encode()
    request = urllib.request.Request(f"https://{endpoint}{path}", body, {"Content-Type": "application/json"})
    https = urllib.request.HTTPSHandler(context=client_context(pki.admin))
    with urllib.request.build_opener(urllib.request.ProxyHandler({}), https).open(request, timeout=30) as answer:
        return bytes(answer.read())


def _wait(what: str, is_ready: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline_s:
        with suppress(OSError):
            if is_ready():
                return
        time.sleep(0.5)
    raise RuntimeError(f"{what} did not become ready within {PATIENCE_S:g} s")


if __name__ == "__main__":
    print(*measure(Path(sys.argv[1]), sys.argv[2], Path(sys.argv[3]), int(sys.argv[4]), float(sys.argv[5])))
