"""The state and the services that the containers of one pod share.

This module also measures the calls of the container runtime, and repeats steps that fail.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol, TypeVar

from controlplane.base.clock import Clock
from controlplane.kube.protections import demands_of, unmet
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node import metrics
from node.kubelet.container_config import ContainerConfigs
from node.kubelet.hooks import HttpGetter
from node.kubelet.pod_status import ContainerView, usual_waiting_reason
from node.kubelet.probes import Prober
from node.kubelet.timers import PodTimers
from node.rules.environment import ContainerConfigError, MissingDataError
from node.runtime.base import NO_SANDBOX, NOT_ENFORCED, ContainerInfo, ContainerRuntimeError, ImageError, Runtime
from node.runtime.log_watcher import LogWatcher
from node.storage.volumes import VolumeError

__all__ = ["Events", "PodScope", "WorkerDeps"]

#: The pause before another attempt if the configuration or the image of a container is not available.
_CONFIG_RETRY_S: Final = 5.0
_NO_VOLUME: Final = "FailedMount"

T = TypeVar("T")


class Events(Protocol):
    """Records events of pods for users."""

    def event(self, regarding: Pod, event_type: str, reason: str, message: str) -> None: ...


class HookProber(Prober, HttpGetter, Protocol):
    """Probes containers and calls their hooks."""


@dataclass(frozen=True, slots=True)
class WorkerDeps:
    """The services that all workers of a node share. ``ignored_fields`` returns the fields of a pod that have no effect
    on this node. ``leave_endpoints`` is ``EndpointRemoval.wait``, or None if the node serves no traffic."""

    runtime: Runtime
    configs: ContainerConfigs
    prober: HookProber
    clock: Clock
    events: Events
    host_ip: str
    ignored_fields: Callable[[Pod], Sequence[str]] = lambda _pod: ()
    log_watcher: LogWatcher = field(default_factory=LogWatcher)
    leave_endpoints: Callable[[Pod, float], Awaitable[None]] | None = None
    #: Applies the NetworkPolicies of a pod with this address, and returns why it may not start yet.
    isolate: Callable[[Pod, str], Awaitable[str]] | None = None
    #: ``PodObjects.next_change``.
    next_change: Callable[[Pod], asyncio.Event | None] = lambda _pod: None


@dataclass(slots=True)
class PodScope:
    """The state and the services that the workers of one pod's containers share.

    Attributes:
        pod: the current object of the pod, with the allocated size.
        ip: the address of the pod.
        changed: is called when the status of the pod may have changed.
        make_sandbox: creates the pod's sandbox if it does not exist. It may have ended since the last container
            started.
        restart_all: is called when a restart rule asks for new runs of all containers.
        confirmed: is set after a replica has confirmed that the pod still belongs to this node. Containers may start
            only after that.
        pulled_s: the seconds from the start of the first image pull to the end of the last one.
        predates_checks: an agent of 0.9.0 or earlier has started the pod, perhaps without protections that it asks for.
            An upgrade must not stop it, so its containers may restart without them.
    """

    pod: Pod
    ip: str
    deps: WorkerDeps
    timers: PodTimers
    changed: Callable[[], None]
    make_sandbox: Callable[[], Awaitable[None]]
    confirmed: asyncio.Event = field(default_factory=asyncio.Event)
    pulled_s: float = 0.0
    restart_all: Callable[[], None] = lambda: None
    predates_checks: bool = False
    _pull_began_s: float | None = None

    @property
    def uid(self) -> str:
        return self.pod.metadata.uid

    def age_s(self, run: ContainerInfo) -> float:
        """Return the seconds since the start of a container's newest run."""
        return self.timers.elapsed_s(f"{run.name}/start", run.id, since_ms=run.started_at_ms or run.created_at_ms)

    def event(self, event_type: str, reason: str, message: str) -> None:
        """Add an event to the pod."""
        self.deps.events.event(self.pod, event_type, reason, message)

    def tell(self, event_type: str, reason: str, message: str) -> None:
        """Add an event of the container runtime to the pod, and measure the duration of image pulls."""
        now_s = self.deps.clock.monotonic()
        if reason == "Pulling" and self._pull_began_s is None:
            self._pull_began_s = now_s
        elif reason == "Pulled" and self._pull_began_s is not None:
            self.pulled_s = now_s - self._pull_began_s
        self.event(event_type, reason, message)

    def check_protections(self, container: str = "") -> None:
        """Raise ContainerRuntimeError if the node cannot enforce what the pod asks for. The demands of an ephemeral
        container hold up only that ``container``."""
        debuggers = [one.ephemeralContainerCommon.name for one in self.pod.spec.ephemeralContainers]
        lacking = self.deps.configs.lacking()
        for demand in unmet(demands_of(self.pod.metadata.annotations, self.pod.spec), lacking):
            match demand.path:
                case ("spec", "ephemeralContainers", int(index), *_):
                    applies = debuggers[index] == container
                case _:
                    applies = not self.predates_checks
            if applies:
                cause = f". On this node, {why}" if (why := lacking.get(demand.protection)) else ""
                raise ContainerRuntimeError(NOT_ENFORCED, f"this node cannot enforce {demand.refusal}{cause}")

    async def call(self, operation: str, work: Awaitable[T]) -> T:
        """Wait for a call of the container runtime, and measure it."""
        metrics.RUNTIME_OPERATIONS.labels(operation).inc()
        began_s = self.deps.clock.monotonic()
        try:
            return await work
        except ContainerRuntimeError:
            metrics.RUNTIME_ERRORS.labels(operation).inc()
            raise
        finally:
            metrics.RUNTIME_SECONDS.labels(operation).observe(self.deps.clock.monotonic() - began_s)

    async def until_done(
        self, step: Callable[[], Awaitable[None]], views: Sequence[ContainerView], image: Callable[[], str] = str
    ) -> None:
        """Repeat a step until it succeeds. Meanwhile the status of the containers is waiting, with the reason.

        ``image`` returns the image of the container that is being started.
        """
        said = ""
        while True:
            pulled = ""
            lacks_data = False
            next_change = self.deps.next_change(self.pod)
            try:
                await step()
            except ContainerConfigError as error:
                reason = _NO_VOLUME if isinstance(error, VolumeError) else "CreateContainerConfigError"
                message = str(error)
                lacks_data = isinstance(error.__cause__ or error, MissingDataError)
            except ContainerRuntimeError as error:
                reason, message = error.reason, str(error)
                pulled = error.image if isinstance(error, ImageError) else ""
            else:
                for view in views:
                    view.waiting_reason = view.waiting_message = ""
                return
            shown = usual_waiting_reason(self.pod) if reason == _NO_VOLUME else reason
            for view in views:
                view.waiting_reason, view.waiting_message = shown, message
            if message != said:
                said = message
                if reason == NO_SANDBOX:
                    self.event("Warning", reason, f"Failed to create pod sandbox: {message}")
                elif reason == _NO_VOLUME:
                    self.event("Warning", reason, message)
                elif reason in ("ErrImagePull", "ImagePullBackOff"):
                    if reason == "ErrImagePull":
                        self.event("Warning", "Failed", f'Failed to pull image "{pulled or image()}": {message}')
                    self.event("Warning", "Failed", f"Error: {reason}")
                else:
                    self.event("Warning", "Failed", f"Error: {reason}: {message}")
                self.changed()
            if lacks_data and next_change is not None:
                await next_change.wait()
            else:
                await self.deps.clock.sleep(_CONFIG_RETRY_S)
