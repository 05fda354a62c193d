"""One replica, a kubelet on containerd, and an agent on each runtime. Each has a test machine without a route out."""

from __future__ import annotations

import hashlib
import os
import ssl
import tempfile
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import aiohttp

from chaos import releases
from chaos.cluster.machine_cluster import MachineCluster
from chaos.workload.application import privileged_namespace
from tests.kubelet_diff.player import Stage
from tests.kubelet_diff.pods import IMAGE
from tests.ports import free_port
from tests.upstream.images import PAUSE, REGISTRY, serving
from tests.upstream.kubelets import KUBELET, join_kubelet
from tests.upstream.machines import whole_machines
from tools.bench.go_programs import KUBERNETES
from tools.debian import add_files, run_step
from tools.oci import write_oci_archive

AGENTS = ("process", "cri")
#: The machine of each runtime.
NODES = {"process": "m2", "cri": "m3", KUBELET: "m4"}
_REPLICA = "m1"
#: Times may differ, so the kubelet need not keep the histories waiting.
_QUICK_KUBELET = {
    "syncFrequency": "10s",
    "volumeStatsAggPeriod": "5s",
    "crashLoopBackOff": {"maxContainerRestartPeriod": "1s"},
    "eventRecordQPS": 1,
    "registryPullQPS": 0,
}
_IMAGES = {
    PAUSE: {"Entrypoint": ["/witness", "pause"]},
    f"{IMAGE}:1": {"Env": ["FROM_IMAGE=1"]},
    f"{IMAGE}:2": {"Env": ["FROM_IMAGE=2", "PATH=/bin"]},
    f"{IMAGE}:user": {"User": "1000", "WorkingDir": "/tmp", "StopSignal": "SIGQUIT"},
}
_ACCOUNTS = {
    "etc/passwd": "root:x:0:0::/root:\napp:x:1000:1001::/home/app:\n",
    "etc/group": "root:x:0:\napp:x:1001:\nextra:x:5000:app\n",
}


def witness_registry():
    """Return the data of a registry with the images. It is kept for later runs."""
    source = Path(__file__).with_name("witness.go")
    digest = hashlib.sha256(f"{source.read_text()}{_IMAGES}{_ACCOUNTS}".encode()).hexdigest()
    if (data := KUBERNETES.with_name(f"witness-{digest[:12]}")).is_dir():
        return data
    data.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=data.parent) as temporary:
        root, archive, port = Path(temporary, "root"), Path(temporary, "image.tar"), free_port()
        add_files(root, _ACCOUNTS, {})
        (root / "tmp").mkdir()
        (root / "tmp").chmod(0o1777)
        run_step("go", "build", "-ldflags=-s", "-o", root / "witness", source, env=os.environ | {"CGO_ENABLED": "0"})
        with serving(Path(temporary, "data"), "127.0.0.1", port):
            for name, config in _IMAGES.items():
                write_oci_archive(archive, name, [root], config)
                target = name.replace(REGISTRY, f"docker://127.0.0.1:{port}")
                run_step("skopeo", "copy", "--dest-tls-verify=false", f"oci-archive:{archive}", target)
        Path(temporary, "data").rename(data)
    return data


def install(machines, release):
    """Give the agents' machines a release for their next start. Without one, they get this source tree."""
    source = (
        releases.source_of(release, machines.folder / "release") if release else Path(__file__).resolve().parents[2]
    )
    for runtime in AGENTS:
        machines.install(NODES[runtime], source)


@contextmanager
def running_cluster(folder, logs, runtimes, release):
    cluster = MachineCluster(folder, 1 + len(NODES))
    machine_runtimes = {_REPLICA: "process"} | {name: runtime for runtime, name in NODES.items()}
    with whole_machines(cluster, machine_runtimes, witness_registry(), logs):
        machines = cluster.machines
        install(machines, release)
        if release not in ("", releases.newest()):  # a replica of this source tree would refuse the agents
            machines.install(_REPLICA, machines.folder / "release")
        machines.found(_REPLICA, "--no-node")
        cluster.apply([privileged_namespace()])
        for runtime in AGENTS:
            machines.type(NODES[runtime], *machines.join_commands(_REPLICA)[1], f"--node-arg=--runtime={runtime}")
        if KUBELET in runtimes:
            join_kubelet(cluster, NODES[KUBELET], _REPLICA, **_QUICK_KUBELET)
        for runtime in AGENTS:
            machines.wait_said(NODES[runtime], " runs")
        yield cluster


@asynccontextmanager
async def stage_on(cluster, runtimes):
    def shell(node, line):
        return cluster.machines.ask(node, "sh", "-c", line).stdout

    admin = cluster.pki.admin
    tls = ssl.create_default_context(cafile=admin.ca)
    tls.load_cert_chain(admin.cert, admin.key)
    url, connector = f"https://{cluster.spec.replicas[0].client}", aiohttp.TCPConnector(ssl=tls, limit=10)
    async with (
        aiohttp.ClientSession(url, connector=connector, timeout=aiohttp.ClientTimeout()) as http,
        Stage(http, cluster.machines.folder / "pods", shell).opened([NODES[one] for one in runtimes]) as stage,
    ):
        yield stage
