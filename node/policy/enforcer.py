"""Keeps a node's nftables table, and the file for its relays, in line with the NetworkPolicies of the cluster.

The node's view has the policies of its pods, and the addresses of their peers. The rules stay as they are while the API
is unreachable, and when the agent leaves its pods to the next agent. A file in the state directory records that the
node has isolated pods.

Invariant: a pod that a policy selects starts only after a mechanism has its rules. A pod that already runs is never
stopped; if it cannot be filtered, the node reports that. Established connections continue when a policy changes.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock, run_until_first, wait_event
from controlplane.base.files.atomic_files import replace_file
from controlplane.kube.objects import queue_key
from controlplane.network.allowances import Isolation
from controlplane.network.commands import load_rules_async
from controlplane.network.drift import TableGuard
from controlplane.network.isolation import IsolatedPods, isolate_pods
from controlplane.node_views.contents import CARRIED, KINDS, OWN_NODE
from controlplane.node_views.node_view import NodeView
from controlplane.node_views.policies import OWN_PODS, POLICY_PREFIX
from controlplane.node_views.topics import Topic
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.networking_v1_pb2 import NetworkPolicy
from controlplane.pb.quarterdeck.internal.v1.views_pb2 import TopicUpdate
from node.policy.mechanisms import Mechanisms
from node.policy.rules import ruleset
from node.proxy.nft_rules import remove_table

__all__ = ["PolicyEnforcer"]

log = logging.getLogger("quarterdeck.policy")

_RECORD: Final = "policy-table"
#: The shortest time between two updates. It limits the work for many changes.
_PAUSE_S: Final = 0.2
#: The pause after an unexpected error.
_RETRY_S: Final = 10.0
#: The interval at which the table is loaded again, in case a change by another program went unnoticed.
_RELOAD_S: Final = 30.0
#: The time that a new pod waits for the policies, and then for its rules.
_ISOLATE_S: Final = 10.0
_WAITING: Final = "the pod waits until this node has applied its NetworkPolicies, which needs a control-plane replica"


@dataclass(slots=True)
class _Start:
    """A pod that waits for its rules. The API may not have its address yet. ``refusal`` is valid once ``judged`` is
    set."""

    ip: str
    judged: asyncio.Event = field(default_factory=asyncio.Event)
    refusal: str = ""


class PolicyEnforcer:
    """Enforces NetworkPolicies for the pods of a view's node.

    Args:
        report: is called once for an isolated pod whose policies are not enforced, with the reason.
        enter: a prefix for commands. Tests use it to filter on another host.

    Attributes:
        problem: names a selected pod that is not filtered, and says why. Empty if there is none.
    """

    def __init__(
        self,
        view: NodeView,
        mechanisms: Mechanisms,
        state_dir: Path,
        *,
        clock: Clock,
        report: Callable[[Pod, str], None],
        enter: Sequence[str] = (),
    ) -> None:
        self.problem = ""
        self._mechanisms = mechanisms
        self._view = view
        view.listeners.append(self._view_changed)
        #: Set at the next update of the view.
        self._updated = asyncio.Event()
        self._record = state_dir / _RECORD
        self._clock = clock
        self._report = report
        self._enter = enter
        self._changed = asyncio.Event()
        #: The commands that were loaded last, and when.
        self._loaded, self._loaded_s = "", 0.0
        self._written = b""
        self._has_failed = False
        self._guard = TableGuard(mechanisms.table)
        self._is_in_doubt = asyncio.Event()
        self._loading = asyncio.Lock()
        #: Set once the mechanisms have had the rules of all policies.
        self.enforced = asyncio.Event()
        self._reported: set[tuple[str, str]] = set()
        self._logged: set[str] = set()
        #: By the pod's uid.
        self._starting: dict[str, _Start] = {}

    async def run(self) -> None:
        """Enforce the policies until cancelled. Call :meth:`stop` afterwards."""
        while True:
            try:
                await run_until_first(self._follow_policies(), self._restore_table())
            except Exception:  # no policy may stop the agent
                log.exception("event=policies-not-enforced")
            await self._clock.sleep(_RETRY_S)

    def check_table(self) -> None:
        """Restore the rules if another program has changed them."""
        self._is_in_doubt.set()

    def look_again(self) -> None:
        """Update the file for relays, because facts of the node have changed."""
        self._changed.set()

    def services_changed(self) -> None:
        """Update the file for relays, if it has the endpoints of Services."""
        if self._policy_topics() and self._mechanisms.needs_frontends():
            self._changed.set()

    async def _restore_table(self) -> None:
        while True:
            await self._is_in_doubt.wait()
            async with self._loading:
                self._is_in_doubt.clear()
                if self._loaded != "" and await asyncio.to_thread(self._guard.is_damaged):
                    self._loaded = ""
                    self._changed.set()

    async def isolate(self, pod: Pod, ip: str) -> str:
        """Apply the rules for a pod that has got its network. Return why its containers may not start yet, or an empty
        text."""
        uid, end_s = pod.metadata.uid, self._clock.monotonic() + _ISOLATE_S
        while not self._view.has_policies_of(uid):
            if not await wait_event(self._updated, self._clock, end_s - self._clock.monotonic()):
                return _WAITING
        if not any(one.name.startswith(f"{POLICY_PREFIX}{pod.metadata.namespace}/") for one in self._policy_topics()):
            return ""
        if uid not in self._starting or self._starting[uid].ip != ip or self._starting[uid].refusal:
            self._starting[uid] = _Start(ip)
        start = self._starting[uid]
        self._changed.set()
        if not await wait_event(start.judged, self._clock, _ISOLATE_S):
            return _WAITING
        return start.refusal and f"a NetworkPolicy selects this pod, but cannot be enforced: {start.refusal}"

    async def stop(self, *, leave: bool = False) -> None:
        """Remove the table, unless ``leave`` is true because the pods keep running. The file stays, because the next
        agent may restart pods before it has a view."""
        try:
            if not leave:
                await self._keep_table(Isolation())
        except OSError as error:
            log.warning("event=policy-table-kept reason=%s", error)

    def remove_file(self) -> None:
        """Let the relays allow all connections."""
        try:
            if self._mechanisms.file is not None:
                self._mechanisms.file.unlink(missing_ok=True)
        except OSError as error:
            log.warning("event=policy_file_kept reason=%s", error)

    def _view_changed(self, updates: Sequence[TopicUpdate]) -> None:
        names = {one.name for one in updates} - {*KINDS, OWN_NODE}
        if not self.enforced.is_set() or any(not name.startswith(CARRIED) for name in names):
            self._changed.set()
        updated, self._updated = self._updated, asyncio.Event()
        updated.set()

    def _policy_topics(self) -> list[Topic]:
        return [topic for name, topic in self._view.topics.items() if name.startswith(POLICY_PREFIX)]

    async def _follow_policies(self) -> None:
        await self._view.synced.wait()
        while True:
            self._changed.clear()
            await self._enforce()
            if self._policy_topics():
                await self._clock.sleep(_PAUSE_S)
            needs_check = self._policy_topics() or self._has_failed
            await (wait_event(self._changed, self._clock, _RELOAD_S) if needs_check else self._changed.wait())

    async def _enforce(self) -> None:
        starting = dict(self._starting)
        isolated = await self._decide()
        failure = await self._apply(isolated.isolation)
        reasons = {
            pod.metadata.uid: failure or self._mechanisms.why_unfiltered(pod)
            for pod in isolated.pods
            if pod.metadata.uid in starting or self._mechanisms.has_started(pod.metadata.uid)
        }
        for uid, start in starting.items():
            start.refusal = reasons.get(uid, "")
            start.judged.set()
        self._tell([(pod, why) for pod in isolated.pods if (why := reasons.get(pod.metadata.uid))], isolated.too_large)

    async def _decide(self) -> IsolatedPods:
        if not self._policy_topics():
            self._starting.clear()
            return IsolatedPods((), Isolation(), ())
        topics = self._view.topics
        pods = self._with_starting([Pod.FromString(one.data) for one in topics[OWN_PODS].entries.values()])
        policies = [NetworkPolicy.FromString(topic.entries[""].data) for topic in self._policy_topics()]
        groups = {name: list(topic.entries) for name, topic in topics.items() if name not in KINDS}
        return await asyncio.to_thread(isolate_pods, policies, pods, groups)

    def _with_starting(self, stored: Sequence[Pod]) -> list[Pod]:
        """Return the pods that have an address. A starting pod has its own until the API has that too."""
        pods = {pod.metadata.uid: pod for pod in stored}
        for uid, start in list(self._starting.items()):
            is_gone = uid not in pods or not self._mechanisms.has_pod(uid)
            if is_gone or (pods[uid].status.podIP == start.ip and self._mechanisms.has_started(uid)):
                del self._starting[uid]
            else:
                pods[uid].status.podIP = start.ip
        return [pod for pod in pods.values() if pod.status.podIP]

    async def _apply(self, isolation: Isolation) -> str:
        """Give the rules to both mechanisms. Return why that has failed, or an empty text."""
        failures = []
        for step in (self._keep_table, self._keep_file):
            try:
                await step(isolation)
            except OSError as error:
                failures.append(f"the node cannot load the rules: {error}")
        if failures and not self._has_failed:
            log.warning("event=policy-not-enforced reason=%r", failures[0])
        self._has_failed = bool(failures)
        if not (failures and any(isolation.pods.values())):
            self.enforced.set()
        return next(iter(failures), "")

    async def _keep_table(self, isolation: Isolation) -> None:
        if not any(isolation.pods.values()):
            if self._record.exists():
                await self._load("")
                self._record.unlink()
            return
        if not self._record.exists():  # the disk may have become read-only
            self._record.touch()
        if self._mechanisms.table:
            await self._load(await asyncio.to_thread(ruleset, self._mechanisms.table, isolation))

    async def _keep_file(self, isolation: Isolation) -> None:
        path, link = self._mechanisms.file, self._mechanisms.link
        if path is None or link is None:
            return
        node = replace(self._mechanisms.describe_node(), isolation=isolation)
        if any(isolation.pods.values()) and self._mechanisms.needs_frontends():
            node = replace(node, frontends=self._mechanisms.frontends())
        data = node.encode()
        if data != self._written or not path.exists():
            # Relays refuse all connections while a file is damaged, so it must survive a power failure.
            await asyncio.to_thread(replace_file, path, data, durable=True)
            self._written = data
        _link(link, path)

    async def _load(self, text: str) -> None:
        """Replace the table, or remove it if ``text`` is empty. Raises OSError."""
        if not text:
            self._loaded = ""
            if self._mechanisms.table:
                await load_rules_async(remove_table(self._mechanisms.table), self._enter)
        elif text != self._loaded or self._clock.monotonic() >= self._loaded_s + _RELOAD_S:
            async with self._loading:
                self._loaded = ""
                await load_rules_async(text, self._enter)
                await asyncio.to_thread(self._guard.remember)
                self._loaded, self._loaded_s = text, self._clock.monotonic()

    def _tell(self, unfiltered: Sequence[tuple[Pod, str]], too_large: Sequence[str]) -> None:
        """Report each problem once while it lasts."""
        for name in sorted(set(too_large) - self._logged):
            log.warning("event=policy-not-enforced reason='%s allows less than it says: too many rules'", name)
        self._logged = set(too_large)
        for pod, why in unfiltered:
            if (pod.metadata.uid, why) not in self._reported:
                self._report(pod, why)
        self._reported = {(pod.metadata.uid, why) for pod, why in unfiltered}
        problems = (f"NetworkPolicies cannot be enforced for pod {queue_key(pod)}: {why}" for pod, why in unfiltered)
        self.problem = min(problems, default="")


def _link(link: Path, target: Path) -> None:
    if not (link.exists() and link.samefile(target)):
        link.parent.mkdir(exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(os.path.relpath(target.resolve(), link.parent.resolve()))
