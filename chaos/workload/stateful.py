"""Runs a StatefulSet of its own with one pod for each node, and records when its pods ran.

The pods write their reports to a file in the run's folder, and this module copies the reports to the history.
``stateful_pod`` explains why the reports are reliable. The StatefulSet has the same name in all runs, so a run deletes
the StatefulSet that a killed run has left.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

from chaos.cluster.observe import DeploymentPods
from chaos.history import Recorder, Stamp
from controlplane.base.clock import Clock
from controlplane.base.errors import QuarterdeckError, StatusError
from controlplane.base.rand import Rand
from controlplane.client import ApiClient, NotFoundError
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.apps_v1_pb2 import StatefulSet

__all__ = ["STATEFUL_SET", "StampFile", "StatefulPods"]

STATEFUL_SET: Final = "chaos-stateful"
#: The only namespace that allows ``image: host`` without a label. A label would outlive the run.
_NAMESPACE: Final = "kube-system"
#: Where the pods find the run's folder: at this absolute path, or in their working directory if they have no file
#: system of their own.
_EVIDENCE: Final = "evidence"
_LOOK_EVERY_S: Final = 0.1
#: A pod counts as running only if its last report is at most this old. On a busy machine reports are late.
_FRESH_S: Final = 1.0
_SETTLE_TIMEOUT_S: Final = 45.0


class StampFile:
    """The file that the pods write. Each read continues where the last one ended."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._read = 0

    def news(self) -> list[Stamp]:
        """Return the new reports. An incomplete line is returned by a later call."""
        if not self._path.exists():
            return []
        with self._path.open("rb") as file:
            file.seek(self._read)
            text = file.read()
        whole = text[: text.rfind(b"\n") + 1]
        self._read += len(whole)
        return [_stamp(line) for line in whole.decode().splitlines()]


def _stamp(line: str) -> Stamp:
    at_ns, pod, uid, node, beside = line.split(" ")
    return Stamp(int(at_ns), pod, uid, node, beside="" if beside == "-" else beside)


class StatefulPods:
    """Manages the StatefulSet. ``count`` is the number of pods."""

    def __init__(self, api: ApiClient, recorder: Recorder, clock: Clock, rand: Rand, count: int) -> None:
        self._api = api
        self._recorder = recorder
        self._clock = clock
        self._count = count
        self._folder = recorder.path.parent / "stateful"
        self._file = StampFile(self._folder / "stamps")
        self._pods = DeploymentPods(
            api, namespace=_NAMESPACE, label_selector=f"app={STATEFUL_SET}", clock=clock, rand=rand
        )
        self._looking: asyncio.Task[None] | None = None
        self._last_ns: dict[str, int] = {}
        self._made = False

    @property
    def looking(self) -> list[asyncio.Task[None]]:
        """Tasks that end only when they are cancelled."""
        return [self._looking] if self._looking is not None else []

    async def start(self) -> None:
        """Create the StatefulSet and wait until all its pods run.

        Raises:
            ApiError: the API refused it.
            QuarterdeckError: the pods do not run in time.
        """
        self._folder.mkdir()
        self._folder.chmod(0o777)  # pods may run as another user
        self._folder.parent.chmod(0o711)  # other users may pass through the folder, but cannot list it
        await self._remove()
        self._made = True
        await self._api.apply(_stateful_set(self._count, self._folder))
        await self._pods.__aenter__()
        self._looking = asyncio.create_task(self._look())
        self._recorder.mark("stateful", 0, "wanted", workload=STATEFUL_SET, pods=self._count)
        if await self._pods.until(self._settled, _SETTLE_TIMEOUT_S) is None:
            raise QuarterdeckError(
                f"after {_SETTLE_TIMEOUT_S:g} s, only {self._running()} of {self._count} pods of the StatefulSet "
                f"{STATEFUL_SET} are running; see: qd describe statefulset {STATEFUL_SET} -n {_NAMESPACE}"
            )

    async def finish(self) -> None:
        """Wait until each ordinal has a running pod that is not being deleted, and record whether it succeeded."""
        took_s = await self._pods.until(self._settled, _SETTLE_TIMEOUT_S)
        self._recorder.mark(
            "stateful", 0, "settled", workload=STATEFUL_SET, wanted=self._count, running=self._running(),
            settled_s=took_s,
        )  # fmt: skip

    async def close(self) -> None:
        """Delete the StatefulSet if the cluster answers."""
        if not self._made:
            return
        for task in self.looking:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        await self._pods.__aexit__()
        try:
            await self._remove()
        except StatusError as error:
            self._recorder.mark("stateful", 0, "left", reason=f"{error.code.name}: {error.message}")

    async def _remove(self) -> None:
        try:
            await self._api.delete(info_of(StatefulSet).as_type, STATEFUL_SET, namespace=_NAMESPACE)
        except NotFoundError:
            pass  # no earlier run has left one

    def _running(self) -> int:
        """Return how many ordinals have a pod that the API reports as Ready and that has recently reported that it
        runs."""
        since_ns = self._recorder.now_ns() - _FRESH_S * 1e9
        return sum(1 for pod in self._pods.ready() if self._last_ns.get(pod.uid, 0) > since_ns)

    def _settled(self) -> bool:
        return len(self._pods.views()) == self._running() == self._count

    async def _look(self) -> None:
        while True:
            for stamp in self._file.news():
                self._recorder.stamp(stamp)
                self._last_ns[stamp.uid] = stamp.at_ns
            await self._clock.sleep(_LOOK_EVERY_S)


def _stateful_set(count: int, folder: Path) -> dict[str, object]:
    program = Path(__file__).with_name("stateful_pod.py").read_text(encoding="utf-8")
    labels = {"app": STATEFUL_SET}
    # Prefer one pod on each node, but allow other placements, because a replaced pod must find a node.
    spread = {
        "maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "ScheduleAnyway",
        "labelSelector": {"matchLabels": labels},
    }  # fmt: skip
    container = {
        "name": "stamps",
        "image": "host",
        "command": ["python3", "-ISc", program, _EVIDENCE],
        "volumeMounts": [{"name": _EVIDENCE, "mountPath": f"/{_EVIDENCE}"}],
        "resources": {"requests": {"cpu": "5m"}},
    }
    pod = {
        # The hardest case: without a grace period, the replacement waits for nothing but the decision about the node.
        "terminationGracePeriodSeconds": 0,
        "topologySpreadConstraints": [spread],
        "volumes": [{"name": _EVIDENCE, "hostPath": {"path": str(folder.resolve())}}],
        "containers": [container],
    }
    return {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": {"name": STATEFUL_SET, "namespace": _NAMESPACE},
        "spec": {
            "replicas": count,
            "serviceName": STATEFUL_SET,
            "podManagementPolicy": "Parallel",
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    }
