"""A whole cluster with a synchronous interface. It runs on an event loop in its own thread, so a test can use any
client.

Closing the cluster removes everything that it created: the thread, ports and files. If the test's process is killed,
``guard`` removes them.
"""

from __future__ import annotations

import asyncio
import atexit
import math
import shutil
import tempfile
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, Literal, Self, TypeVar

from controlplane.base.clock import run_until_first
from controlplane.base.errors import ConfigError
from controlplane.base.files.directories import unmount_below
from controlplane.base.host.system import linux_refusal
from controlplane.base.processes.options import parse_seconds
from controlplane.kube.selector_text import parse_label_selector
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.testing.guard import Guard, memory_folder
from controlplane.testing.kubeconfig import kubeconfig_text
from controlplane.testing.real_node import RealNode, ranges_of_its_own
from controlplane.testing.simulated_containers import ContainerBehaviour, ExecAnswer
from controlplane.testing.site import InProcessCluster

__all__ = ["Cluster", "Duration", "Pods", "cluster", "in_seconds"]

T = TypeVar("T")
#: A number of seconds, or a text such as ``10m``.
Duration = float | str | timedelta

_REPLICAS_MAX: Final = 7
_NODES_MAX: Final = 100
_ADVANCE_S_MAX: Final = 86_400.0
_PROCESSES: Final = "pods are real processes, so their behavior cannot be set"


def cluster(*, replicas: int = 1, nodes: int | Literal["real"] = 1) -> Cluster:
    """Start a control plane with nodes. Returns when it is ready. Close it, or use it in a ``with`` block.

    Args:
        replicas: number of replicas. With 3, the cluster continues after one is killed.
        nodes: number of nodes with simulated pods. The pods run and are ready at once, unless the test specifies
            otherwise. ``"real"``: a single node that runs pods as processes (their image is ``host``).
    """
    if replicas not in range(1, _REPLICAS_MAX + 1):
        raise ValueError(f"replicas={replicas!r}: want 1 to {_REPLICAS_MAX}")
    if nodes != "real" and nodes not in range(_NODES_MAX + 1):
        raise ValueError(f"nodes={nodes!r}: want 0 to {_NODES_MAX}, or 'real'")
    if nodes == "real" and (refusal := linux_refusal('nodes="real"')):
        raise ValueError(refusal)
    return Cluster(replicas, nodes)


class Cluster:
    """A running cluster, created by :func:`cluster`.

    Attributes:
        url: URL of the Kubernetes API.
        endpoint: the same address as ``host:port``, for gRPC and for etcd clients.
        kubeconfig: path of a kubeconfig file for any Kubernetes client.
    """

    def __init__(self, replicas: int, nodes: int | Literal["real"]) -> None:
        self._folder = Path(tempfile.mkdtemp(prefix="quarterdeck-", dir=memory_folder()))
        self._guard = Guard(self._folder)
        self._is_played = nodes != "real"
        settings = {} if self._is_played else ranges_of_its_own()
        self._site = InProcessCluster(
            self._folder, replicas=replicas, played=0 if nodes == "real" else nodes, **settings
        )
        self._real: RealNode | None = None
        #: Stops the operators that run on the cluster.
        self._before_close = ExitStack()
        # Do not use uvloop, which keeps a pipe open until the process ends.
        self._loop = asyncio.SelectorEventLoop()
        self._ended = asyncio.Event()
        ready: Future[int] = Future()
        self._thread = threading.Thread(target=self._run, args=[ready], name="quarterdeck", daemon=True)
        self._thread.start()
        atexit.register(self.close)
        try:
            self.endpoint = f"127.0.0.1:{ready.result()}"
            self.url = f"http://{self.endpoint}"
            self.kubeconfig = self._folder / "kubeconfig"
            self.kubeconfig.write_text(kubeconfig_text(self.url))
            if nodes == "real":
                self._real = RealNode(self._folder / "agent", self.endpoint, self._guard)
                self._do(self._real.wait_ready)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop the cluster and remove its files. Safe to call twice."""
        try:
            self._before_close.close()
        finally:
            self._stop()

    def _stop(self) -> None:
        if self._real is not None:
            self._real.stop()
            unmount_below(self._folder)  # a killed agent leaves its volumes mounted, and their files are not ours
            self._real = None
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._ended.set)
            self._thread.join()
        shutil.rmtree(self._folder, ignore_errors=True)
        self._guard.dismiss()
        atexit.unregister(self.close)

    # -- pods ------------------------------------------------------------------------------------------------------

    def pods(self, selector: str = "", *, namespace: str = "", container: str = "") -> Pods:
        """Select all pods with these labels (``app=web``), including pods that are created later.

        Args:
            namespace: select only pods in this namespace.
            container: select only this container of each pod.
        """
        return Pods(self, selector, namespace, container)

    def unready_pods(self, namespace: str = "") -> str:
        """Describe why pods are not ready: their states, events and last log lines. Returns an empty string if all pods
        are ready.

        Args:
            namespace: describe only pods in this namespace.
        """
        return self._do(lambda site: site.unready_pods(namespace))

    @contextmanager
    def namespace(self) -> Iterator[str]:
        """Create a namespace and yield its name. At the end, the namespace is deleted with everything in it."""
        name = self._do(lambda site: site.make_namespace())
        try:
            yield name
        finally:
            self._do(lambda site: site.delete_namespace(name))

    # -- faults ----------------------------------------------------------------------------------------------------

    def kill_leader(self) -> str:
        """Kill the leading replica, as with ``kill -9``, and return its name. :meth:`heal` starts it again.

        Raises:
            ValueError: there is only one replica, or too few are running to have a leader.
        """
        return self._do(lambda site: site.replicas.kill_leader())

    def cut(self, node: str) -> None:
        """Disconnect a node (such as ``node-1``) from all replicas. Its pods keep running. :meth:`heal` connects it
        again."""
        self._do(lambda site: site.cut(node))

    def heal(self) -> None:
        """Undo the effects of :meth:`kill_leader` and :meth:`cut`."""
        self._do(lambda site: site.heal())

    def advance(self, duration: Duration) -> None:
        """Move the time of the nodes, controllers and scheduler forward at once, by at most a day."""
        seconds = in_seconds(duration)
        if not 0 <= seconds <= _ADVANCE_S_MAX:
            raise ValueError(f"advance({duration!r}): want 0 to {_ADVANCE_S_MAX:g} seconds")
        self._must_be_played("the time of real processes cannot be advanced")
        self._do(lambda site: site.advance(seconds))

    # -- the whole state -------------------------------------------------------------------------------------------

    def snapshot(self) -> Path:
        """Save the whole state to a snapshot file, which is removed with the cluster."""
        return self._do(lambda site: site.snapshot())

    def restore(self, snapshot: Path) -> None:
        """Replace the whole state with that of a snapshot. Watches and controllers start again."""
        self._do(lambda site: site.restore(snapshot))

    # -- internals -------------------------------------------------------------------------------------------------

    def _run(self, ready: Future[int]) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._live(ready))

    async def _live(self, ready: Future[int]) -> None:
        try:
            await run_until_first(self._site.start(), self._until_closed())
        except BaseException as error:  # noqa: BLE001 - raised in the thread that waits
            ready.set_exception(error)
        else:
            ready.set_result(self._site.replicas.port)
            await self._until_closed()
        await self._site.stop()

    async def _until_closed(self) -> None:
        await self._ended.wait()

    def _do(self, work: Callable[[InProcessCluster], Coroutine[Any, Any, T]]) -> T:
        if not self._thread.is_alive():
            raise RuntimeError("the cluster is closed")
        return asyncio.run_coroutine_threadsafe(work(self._site), self._loop).result()

    def _must_be_played(self, why: str) -> None:
        if not self._is_played:
            raise ValueError(f'with nodes="real", {why}')


class Pods:
    """A selection of a cluster's pods. The methods control the behaviour of their containers from now on."""

    def __init__(self, of: Cluster, selector: str, namespace: str, container: str) -> None:
        self._cluster = of
        self._matches = parse_label_selector(selector) if selector.strip() else None
        self._namespace = namespace
        self._container = container

    def fail(self, exit_code: int = 1, *, after: Duration = 0) -> Self:
        """Make the containers end with this exit code, this long after each start."""
        if not 0 <= exit_code <= 255:
            raise ValueError(f"exit_code={exit_code}: want 0 to 255")
        return self._say(ContainerBehaviour(exit_code=exit_code, after_s=in_seconds(after)))

    def succeed(self, *, after: Duration = 0) -> Self:
        """Make the containers end successfully, this long after each start."""
        return self.fail(0, after=after)

    def run(self) -> Self:
        """Let the containers run until they are stopped."""
        return self._say(ContainerBehaviour(exit_code=-1))

    def crash(self, exit_code: int = 137) -> Self:
        """End the running containers once, now. Most of them are restarted."""
        self._cluster._must_be_played(_PROCESSES)
        self._cluster._do(lambda site: site.crash(self._is_for, exit_code))
        return self

    def ready(self, *, after: Duration = 0) -> Self:
        """Make the containers ready this long after their start."""
        return self._say(ContainerBehaviour(ready_after_s=in_seconds(after)))

    def unready(self) -> Self:
        """Let the containers run without becoming ready."""
        return self._say(ContainerBehaviour(ready_after_s=math.inf))

    def log(self, text: str) -> Self:
        """Make the containers print a line: running containers now, and later ones when they start."""
        return self._say(ContainerBehaviour(output=f"{text}\n"))

    def answer(self, command: str = "", *, stdout: str = "", stderr: str = "", exit_code: int = 0) -> Self:
        """Set the result of each ``exec`` whose command line contains the text ``command``."""
        return self._say(ContainerBehaviour(answers=(ExecAnswer(command, stdout, stderr, exit_code),)))

    def wait_ready(self, count: int | None = None, *, timeout: Duration = 30) -> None:
        """Wait until exactly ``count`` of the selected pods exist and are all ready. Without ``count``, wait until
        there is at least one pod and all are ready.

        Raises:
            TimeoutError: the pods were not ready in time. The message describes their state.
        """
        self._cluster._do(lambda site: site.wait_ready(self._is_one, count, in_seconds(timeout)))

    def _is_one(self, pod: Pod) -> bool:
        if self._namespace not in ("", pod.metadata.namespace):
            return False
        return self._matches is None or self._matches(pod.metadata.labels)

    def _is_for(self, pod: Pod, container: str) -> bool:
        return self._container in ("", container) and self._is_one(pod)

    def _say(self, part: ContainerBehaviour) -> Self:
        self._cluster._must_be_played(_PROCESSES)
        self._cluster._do(lambda site: site.say(self._is_for, part))
        return self


def in_seconds(duration: Duration) -> float:
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    try:
        return parse_seconds(duration) if isinstance(duration, str) else float(duration)
    except ValueError as error:
        raise ConfigError(str(error)) from None
