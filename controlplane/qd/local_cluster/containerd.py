"""The cluster's own containerd, for nodes that run container images (``qd local up --runtime cri``).

Its images, containers and socket are in the cluster's folder. :meth:`Containerd.remove_traces` removes everything that
it creates outside the folder (N is the cluster's number):

- the bridge ``qdpodsN`` with the pod network 240.N.0.0/16, in which the host has the first address;
- a local route for 241.N.0.0/16: one half of the range is for Services, the other half for the nodes;
- the nftables table ``qdpodsN``, which lets pods reach other machines under the host's address;
- containerd's runtime state of each container in ``/run/containerd``.

Neither range is routed on real networks. All nodes of the cluster share this containerd and one pod network.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from ipaddress import IPv4Network
from pathlib import Path
from typing import Final

import grpc

from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.files.directories import unmount_below
from controlplane.base.files.private_files import write_private_text
from controlplane.pb.cri.v1 import runtime_pb2 as cri
from controlplane.pb.cri.v1.runtime_pb2_grpc import RuntimeServiceStub
from controlplane.qd.local_cluster.containerd_image import IMAGE, PAUSE, find_busybox, write_archive
from controlplane.qd.local_cluster.spec import NODES_MAX

__all__ = ["AGENT_LABEL", "IMAGE", "Containerd", "ContainerdError", "missing"]

#: The directories in which Linux distributions and the CNI plugins' own archives install the plugins.
_CNI_PLACES: Final = (Path("/usr/lib/cni"), Path("/opt/cni/bin"), Path("/usr/libexec/cni"))
_PLUGINS: Final = ("bridge", "host-local", "loopback")
_PROGRAMS: Final = {
    "containerd": "containerd", "ctr": "containerd", "runc": "runc", "ip": "iproute2", "nft": "nftables",
}  # fmt: skip
#: The label by which an agent recognizes its own pods (``node.runtime.cri``).
AGENT_LABEL: Final = "quarterdeck.dev/agent"
#: Search path with the directories of root's programs, which a user's PATH may lack.
_PATH: Final = f"{os.environ.get('PATH', os.defpath)}:/usr/local/sbin:/usr/sbin:/sbin"
#: Longest socket path that containerd accepts, one byte less than the kernel's limit.
_SOCKET_BYTES_MAX: Final = 106
#: The directory in which runc keeps the state of the CRI's containers.
_RUNC_STATE: Final = "/run/containerd/runc/k8s.io"
_PROC: Final = Path("/proc")
_START_S: Final = 60.0
_COMMAND_S: Final = 60.0


class ContainerdError(QuarterdeckError):
    """A command failed. The message contains the command and its error output."""


def missing() -> str | None:
    """Return why this machine cannot run containers, as a message for the user, or None if it can."""
    if os.geteuid() != 0:
        return "containers need root"
    absent = [
        f"{program} (package {package})"
        for program, package in _PROGRAMS.items()
        if shutil.which(program, path=_PATH) is None
    ]
    if _plugins() is None:
        absent.append("the plugins of CNI (package containernetworking-plugins)")
    if find_busybox() is None:
        absent.append("a static busybox (package busybox-static)")
    return f"not installed: {', '.join(absent)}" if absent else None


def _plugins() -> Path | None:
    return next((place for place in _CNI_PLACES if all((place / name).exists() for name in _PLUGINS)), None)


class Containerd:
    """Runs one containerd for a cluster.

    Args:
        folder: absolute path of its data. Created if necessary.
        network: the cluster's number N, 0 to 255.
    """

    def __init__(self, folder: Path, *, network: int) -> None:
        self._folder = folder
        self._tag = f"qdpods{network}"
        self._pods = f"240.{network}.0.0/16"
        self._services = f"241.{network}.0.0/16"
        self.socket = folder / "cri.sock"

    @property
    def address(self) -> str:
        """URL of the CRI socket."""
        return f"unix://{self.socket}"

    def argv(self) -> list[str]:
        """Write the configuration files, and return the command line.

        Raises:
            ConfigError: this machine cannot run containers, or the folder's path is too long for a socket.
        """
        if (why := missing()) is not None:
            raise ConfigError(why)
        if len(os.fsencode(self.socket)) > _SOCKET_BYTES_MAX:
            raise ConfigError(
                f"{self.socket}: the path of a socket may have at most {_SOCKET_BYTES_MAX} bytes; use another folder"
            )
        networks = self._folder / "networks"
        networks.mkdir(parents=True, exist_ok=True, mode=0o700)
        write_private_text(networks / "10-pods.conflist", json.dumps(self._network_config(), indent=2))
        config = self._folder / "config.toml"
        write_private_text(config, self._config(networks))
        # With a stricter umask, only root could enter the root directories of containers.
        return ["sh", "-c", 'umask 022; exec "$@"', "sh", "containerd", "--config", str(config)]

    def environment(self) -> dict[str, str]:
        """Return additional environment variables for containerd."""
        return {"PATH": _PATH}

    def _network_config(self) -> dict[str, object]:
        # NetworkPolicies take an address in the range of each node for its Ingress, so pods get those above.
        first = IPv4Network(self._pods)[256 * (NODES_MAX + 1) + 2]
        bridge = {
            "type": "bridge",
            "bridge": self._tag,
            "isGateway": True,
            "hairpinMode": True,
            "ipam": {
                "type": "host-local",
                "dataDir": str(self._folder / "addresses"),
                "ranges": [[{"subnet": self._pods, "rangeStart": str(first)}]],
                "routes": [{"dst": "0.0.0.0/0"}],
            },
        }
        return {"cniVersion": "0.4.0", "name": self._tag, "plugins": [bridge]}

    def _config(self, networks: Path) -> str:
        """Return containerd's configuration. It does not lower the OOM score of processes, because root may lack that
        permission, for example in a container."""
        quoted = {name: json.dumps(str(self._folder / name)) for name in ("root", "state", "opt")}
        return f"""\
version = 2
root = {quoted["root"]}
state = {quoted["state"]}

[grpc]
address = {json.dumps(str(self.socket))}

[ttrpc]
address = {json.dumps(str(self.socket.with_name("tt.sock")))}

[plugins."io.containerd.internal.v1.opt"]
path = {quoted["opt"]}

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE}"
restrict_oom_score_adj = true
netns_mounts_under_state_dir = true
stream_server_address = "127.0.0.1"
stream_server_port = "0"

[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = {json.dumps(str(_plugins()))}
conf_dir = {json.dumps(str(networks))}

[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"

[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
SystemdCgroup = false
"""

    def prepare(self, runs: Callable[[], bool]) -> None:
        """Finish the start of containerd: wait until it answers, import the image and set up the network. Safe to
        repeat.

        Args:
            runs: returns whether the containerd process still runs.

        Raises:
            ContainerdError: containerd does not answer, or a command failed.
        """
        deadline_s = time.monotonic() + _START_S
        with self._channel() as channel:
            runtime = RuntimeServiceStub(channel)
            while True:
                try:
                    runtime.Version(cri.VersionRequest(), timeout=5)
                    break
                except grpc.RpcError as error:  # its services start one after the other
                    if not runs() or time.monotonic() > deadline_s:
                        raise ContainerdError(f"containerd does not answer at {self.socket}") from error
                    time.sleep(0.05)
        archive = self._folder / "image.tar"
        busybox = find_busybox()
        assert busybox is not None, "looked for before it was started"
        write_archive(archive, busybox)
        self._run("ctr", "--address", str(self.socket), "--namespace", "k8s.io", "images", "import", str(archive))
        archive.unlink()
        self._run("ip", "route", "replace", "local", self._services, "dev", "lo")
        self._run("nft", "-f", "-", text=self._filter())

    def _filter(self) -> str:
        """Return the nftables rules. Loading them replaces the old table."""
        return f"""\
add table ip {self._tag}
delete table ip {self._tag}
table ip {self._tag} {{
  chain out {{
    type nat hook postrouting priority srcnat
    ip saddr {self._pods} ip daddr != {self._pods} masquerade
  }}
}}
"""

    def _channel(self) -> grpc.Channel:
        options = (("grpc.default_authority", "localhost"), ("grpc.max_reconnect_backoff_ms", 100))
        return grpc.insecure_channel(self.address, options=options)

    @property
    def has_pods(self) -> bool:
        """Whether there may be pods, running or not."""
        return any(self._bundles())

    def _bundles(self) -> Iterator[Path]:
        """Find the directory of each container that has processes, or had processes when containerd was killed."""
        return (self._folder / "state").glob("io.containerd.runtime.v2.task/*/*")

    def running(self, state_dir: Path) -> dict[str, dict[str, int]]:
        """Return the process groups of an agent's containers, by pod uid and container name. The result comes from
        files, because containerd may not be running."""
        pods = state_dir.resolve() / "pods"
        found: dict[str, dict[str, int]] = {}
        for bundle in self._bundles():
            try:
                pid = int((bundle / "init.pid").read_text())
                mounts = json.loads((bundle / "config.json").read_text())["mounts"]
                runs = bundle.name in (_PROC / str(pid) / "cgroup").read_text()
            except OSError, ValueError, KeyError:
                continue  # the container is being created, or has ended
            # Every container mounts its termination message file. An agent keeps this file in the pod's directory,
            # beside the log.
            for source in (Path(mount.get("source", "")) for mount in mounts):
                if runs and source.suffix == ".message" and source.is_relative_to(pods):
                    found.setdefault(source.relative_to(pods).parts[0], {})[source.parent.name] = pid
        return found

    def remove_pods(self, state_dir: Path | None = None) -> int:
        """Remove all pods, or those of the agent with that state directory, and release their network resources.
        containerd must be running.

        Returns:
            the number of removed pods.

        Raises:
            ContainerdError: containerd refused.
        """
        selector = {} if state_dir is None else {AGENT_LABEL: str(state_dir.resolve())}
        request = cri.ListPodSandboxRequest(filter=cri.PodSandboxFilter(label_selector=selector))
        with self._channel() as channel:
            runtime = RuntimeServiceStub(channel)
            try:
                found = runtime.ListPodSandbox(request, timeout=_COMMAND_S).items
                # Stop all pods at once: each one takes some time, and a failing machine also stops them together.
                stops = [cri.StopPodSandboxRequest(pod_sandbox_id=pod.id) for pod in found]
                for stopped in [runtime.StopPodSandbox.future(one, timeout=_COMMAND_S) for one in stops]:
                    stopped.result()
                removals = [cri.RemovePodSandboxRequest(pod_sandbox_id=pod.id) for pod in found]
                for removed in [runtime.RemovePodSandbox.future(one, timeout=_COMMAND_S) for one in removals]:
                    removed.result()
            except grpc.RpcError as error:
                raise ContainerdError(f"removing the pods of {self.socket} failed: {error}") from error
        return len(found)

    def remove_traces(self) -> None:
        """Remove everything that containerd created outside its folder, and unmount everything below the folder. Call
        this after containerd has ended. Raises ContainerdError."""
        for bundle in self._bundles():
            # containerd was killed while it created this container, so it has no record of it.
            for process in _PROC.glob("[0-9]*"):
                with contextlib.suppress(OSError):  # the process has ended
                    if (process / "cwd").readlink().is_relative_to(bundle):
                        os.kill(int(process.name), signal.SIGKILL)
            self._try(("runc", "--root", _RUNC_STATE, "delete", "--force", bundle.name))
            with contextlib.suppress(FileNotFoundError):
                Path((bundle / "address").read_text().removeprefix("unix://")).unlink()
        try:
            unmount_below(self._folder)
        except OSError as error:
            raise ContainerdError(f"{error.filename} is mounted, and unmounting failed: {error.strerror}") from error
        for command in (
            ("ip", "link", "delete", self._tag),
            ("ip", "route", "delete", "local", self._services, "dev", "lo"),
            ("nft", "delete", "table", "ip", self._tag),
        ):
            self._try(command)

    def _run(self, *command: str, text: str = "") -> None:
        done = self._try(command, text)
        if done.returncode != 0:
            raise ContainerdError(f"{' '.join(command)}: {done.stderr.strip()}")

    def _try(self, command: Sequence[str], text: str = "") -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, "PATH": _PATH}
        program = shutil.which(command[0], path=_PATH) or command[0]
        try:
            return subprocess.run(
                [program, *command[1:]],
                input=text,
                capture_output=True,
                text=True,
                check=False,
                timeout=_COMMAND_S,
                env=environment,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise ContainerdError(f"{' '.join(command)}: {error}") from error
