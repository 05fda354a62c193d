"""The temporary cluster of an application: test machines if this host can have them, or else a local cluster.

Invariant: only the cluster's own folder is ever removed, and only while its lock is held. The runs in ``chaos/`` stay.
A folder with files that no run has created is refused.
"""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from chaos.app.confinement import confine_machines
from chaos.cluster import machine_cluster
from chaos.cluster.cluster import run_in_thread
from chaos.cluster.driver import ClusterDriver
from chaos.cluster.local import LocalDriver
from chaos.cluster.machine_cluster import MachineCluster
from chaos.cluster.undo import only_one
from chaos.faults.namespaces import DISPOSABLE
from chaos.run.machines import start_machines
from controlplane.base.errors import ConfigError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.files.directories import unmount_below
from controlplane.base.files.own_files import OwnNames, a_directory, remove_own
from controlplane.base.rand import SystemRand
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.own_files import archive_files, cluster_files, is_location_of_fault
from controlplane.qd.local_cluster.spec import ARCHIVE, ClusterSpec, plan

__all__ = ["FOLDER", "ClusterSize", "is_left", "node_names", "own_folder", "remove_cluster", "temporary_cluster"]

#: The name of the cluster's folder, inside that of the local cluster.
FOLDER: Final = "app"
_KEPT: Final = ("chaos", "lock")
#: Only this run uses the cluster, so only the labels in the application's own manifests restrict its pods.
_ONLY_LABELS: Final = "--disable-admission-plugins=DefaultPodSecurity"
#: What a run creates besides the files of a local cluster.
_RUN_FILES: Final[OwnNames] = {
    "backups": is_location_of_fault,
    "host-paths|pulled|unpacked": a_directory,
    "images": {"pulled-for-this-run-[0-9]+": a_directory, ".+": Path.is_symlink},
}
#: The port bases from which a local cluster takes a free one. Each has its own addresses for pods and Services.
_PORT_BASES: Final = range(20_024, 32_000, 250)


@dataclass(frozen=True, slots=True)
class ClusterSize:
    """The number of nodes, and the capacity that each one offers to pods."""

    count: int = 3
    cpu: str = "2"
    memory: str = "4Gi"

    @property
    def flags(self) -> list[str]:
        """The flags of each agent. All nodes share this host's processors, so the agents reserve none for themselves.
        Otherwise busy pods would lose their priority, and time out on a busy host."""
        return [f"--capacity=cpu={self.cpu},memory={self.memory}", "--reserve=memory,disk"]


class _SizedCluster(LocalCluster):
    """A local cluster whose agents report a given capacity."""

    nodes = ClusterSize()

    def argv(self, name: str) -> list[str]:
        is_node = any(node.name == name for node in self.spec.nodes)
        return [*super().argv(name), *(self.nodes.flags if is_node else [])]


def node_names(nodes: ClusterSize, *, on_machines: bool) -> list[str]:
    """Return the names that the nodes will have."""
    return [f"{'m' if on_machines else 'node-'}{number}" for number in range(1, nodes.count + 1)]


@contextmanager
def own_folder(root: Path, say: Callable[[str], None]) -> Iterator[None]:
    """Lock the folder, and remove its cluster before and after the block.

    Raises:
        ConfigError: another run uses the folder, or it has the user's own files, or it cannot be written.
    """
    with ExitStack() as stack:
        try:
            _refuse_foreign_files(root)
            stack.enter_context(only_one(root))
        except OSError as error:
            advice = "run the command with sudo, or " if error.errno == errno.EACCES else ""
            raise ConfigError(f"cannot write {root}: {error.strerror}; {advice}choose another --folder") from error
        if remove_cluster(root):
            say("removed the cluster that a killed run had left")
        stack.callback(remove_cluster, root)
        (root / DISPOSABLE).touch()
        yield


def _refuse_foreign_files(root: Path) -> None:
    foreign = sorted(one.name for one in root.iterdir() if one.name not in _KEPT) if root.is_dir() else []
    if foreign and not is_left(root):
        raise ConfigError(f"the temporary cluster needs {root}, but it contains {foreign[0]}; choose another --folder")


@asynccontextmanager
async def temporary_cluster(
    root: Path, nodes: ClusterSize, *, on_machines: bool, has_images: bool, say: Callable[[str], None]
) -> AsyncIterator[ClusterDriver]:
    """Start a cluster in a folder of :func:`own_folder`, and remove it at the end, also after an error or Ctrl-C. Its
    agents read the archives in ``root/images``. Its nodes may not be Ready yet.

    Raises:
        QuarterdeckError: the cluster could not be set up.
    """
    machines = MachineCluster(root, nodes.count) if on_machines else None
    try:
        if machines is None:
            say(f"starting a local cluster with {nodes.count} nodes")
            yield LocalDriver(await run_in_thread(_start_local, root, nodes))
        else:
            say(f"setting up {nodes.count} machines")
            await run_in_thread(machines.build, disks_in_memory=not has_images)
            flags = [*nodes.flags, f"--images={root / 'images'}"]
            await start_machines(
                machines, say, f"--replica-arg={_ONLY_LABELS}", *(f"--node-arg={one}" for one in flags)
            )
            await run_in_thread(confine_machines, machines.machines)
            yield machines
    finally:
        say("removing the cluster")
        with keep_cancellation():
            if machines is not None:
                await run_in_thread(machines.remove)
            else:
                await run_in_thread(remove_cluster, root)


def _spec(port_base: int, nodes: int) -> ClusterSpec:
    # One replica is enough, because the faults of a local cluster hit only nodes.
    spec = plan(replicas=1, nodes=nodes, port_base=port_base, tls=True, archive=ARCHIVE)
    return replace(spec, extra_replica_args=(_ONLY_LABELS,))


def _start_local(root: Path, nodes: ClusterSize) -> LocalCluster:
    first = SystemRand().randint(0, len(_PORT_BASES) - 1)
    for port_base in (*_PORT_BASES[first:], *_PORT_BASES[:first]):
        spec = _spec(port_base, nodes.count)
        try:
            LocalCluster(root, spec).check_ports()
        except ConfigError:  # another cluster uses these ports
            continue
        LocalCluster.create(root, spec)
        cluster = _SizedCluster(root, spec)
        cluster.nodes = nodes
        for name in cluster.names:
            cluster.start(name)
        return cluster
    raise ConfigError(f"no ports are free for a cluster between {_PORT_BASES.start} and {_PORT_BASES.stop}")


def is_left(root: Path) -> bool:
    """Whether a run uses the folder, or was killed before it had emptied it."""
    return (root / DISPOSABLE).exists()


def remove_cluster(root: Path) -> bool:
    """Remove the cluster in a folder with its processes and data, and keep its runs. Return whether there was one. The
    caller must hold the folder's lock.

    Raises:
        ConfigError: the cluster has machines, and this process is not root.
    """
    existed = is_left(root)
    if machine_cluster.has_machines(root):
        machine_cluster.check_possible("the killed run")
        machine_cluster.remove_machines(root)
    spec = _spec(_PORT_BASES.start, 0)  # a cluster of machines has no specification
    if LocalCluster.exists(root):
        local = LocalCluster.open(root)
        spec = local.spec
        for node in local.spec.nodes:
            local.kill_node(node.name)  # nobody needs the pods to end gracefully
        local.down()
    unmount_below(root)
    remove_own(root, {**_RUN_FILES, **archive_files(spec), **cluster_files(root, spec)})
    (root / "chaos" / "undo.json").unlink(missing_ok=True)
    (root / DISPOSABLE).unlink(missing_ok=True)
    return existed
