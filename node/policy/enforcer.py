"""Keeps a node's nftables table in line with the NetworkPolicies of the cluster.

The node's view has the policies of its pods, and the addresses of their peers. The table stays as it is while the API
is unreachable, and when the agent leaves its pods to the next agent. A file in the state directory records that the
table may exist.

A pod with a routed network is isolated before its containers start. Other pods are isolated as soon as the API has
their address, which can be a moment later. Established connections continue when a policy changes.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from controlplane.base.clock import Clock, run_until_first, wait_event
from controlplane.network.commands import load_rules_async
from controlplane.network.drift import TableGuard
from controlplane.network.plan import policy_table
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.networking_v1_pb2 import NetworkPolicy
from controlplane.pb.quarterdeck.internal.v1.views_pb2 import TopicUpdate
from controlplane.views.contents import KINDS, OWN_NODE
from controlplane.views.node_view import NodeView
from controlplane.views.policies import OWN_PODS, POLICY_PREFIX
from controlplane.views.topics import Topic
from node.policy.rules import ruleset
from node.proxy.nft_rules import remove_table

__all__ = ["PolicyEnforcer", "limitation"]

log = logging.getLogger("quarterdeck.policy")

_RECORD: Final = "policy-table"
_BRIDGE_FILTER: Final = Path("/proc/sys/net/bridge/bridge-nf-call-iptables")
#: The shortest time between two updates. It limits the work for many changes.
_PAUSE_S: Final = 0.2
#: The pause after an unexpected error.
_RETRY_S: Final = 10.0
#: The interval at which the table is loaded again, in case a change by another program went unnoticed.
_RELOAD_S: Final = 30.0
#: The time that a new pod waits for the policies, and then for its rules.
_ISOLATE_S: Final = 10.0


def limitation(*, containers: bool) -> str:
    """Return which traffic of its pods this node cannot filter, as a text for users. Empty if it filters all."""
    if not containers:
        return (
            "the pod runs as a process with its machine's addresses, so only its incoming connections from other "
            "machines are filtered; an agent with --pod-network gives new pods their own"
        )
    if _BRIDGE_FILTER.exists() and _BRIDGE_FILTER.read_text().strip() == "1":
        return ""
    return (
        "traffic between pods on one network bridge is not filtered; on the node, run "
        "modprobe br_netfilter and sysctl net.bridge.bridge-nf-call-iptables=1"
    )


class PolicyEnforcer:
    """Enforces NetworkPolicies for the pods of ``node``.

    Args:
        report: is called once for an isolated pod whose policies are not fully enforced, with the reason.
        limitation: returns which traffic the node cannot filter.
        is_routed: returns whether the pod with this UID has a routed network, to which no limitation applies.
        enter: a prefix for commands. Tests use it to filter on another host.
    """

    def __init__(
        self,
        view: NodeView,
        node: str,
        state_dir: Path,
        *,
        clock: Clock,
        report: Callable[[Pod, str], None],
        limitation: Callable[[], str],
        enter: Sequence[str] = (),
        is_routed: Callable[[str], bool] = lambda _uid: False,
    ) -> None:
        self._is_routed = is_routed
        self._view = view
        view.listeners.append(self._view_changed)
        #: Set at the next update of the view.
        self._updated = asyncio.Event()
        self._node = node
        self._record = state_dir / _RECORD
        self._clock = clock
        self._report = report
        self._limitation = limitation
        self._enter = enter
        self._changed = asyncio.Event()
        #: The commands that were loaded last, and when.
        self._loaded, self._loaded_s = "", 0.0
        self._guard = TableGuard(policy_table(node))
        self._is_in_doubt = asyncio.Event()
        self._loading = asyncio.Lock()
        #: Set once the kernel has had the rules of all policies.
        self.enforced = asyncio.Event()
        self._reported: set[tuple[str, str]] = set()
        self._logged: set[str] = set()
        #: The addresses that the API may not have yet by uid, each with an event for the end of loading its rules.
        self._starting: dict[str, tuple[str, asyncio.Event]] = {}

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

    async def _restore_table(self) -> None:
        while True:
            await self._is_in_doubt.wait()
            async with self._loading:
                self._is_in_doubt.clear()
                if self._loaded != "" and await asyncio.to_thread(self._guard.is_damaged):
                    self._loaded = ""
                    self._changed.set()

    async def isolate(self, pod: Pod, ip: str) -> bool:
        """Load the rules for a pod with a routed network. Return whether its containers may start; else call again.

        Until the agent has had any view, a pod may start only if this node had no isolated pod before. If the kernel
        refuses the rules, the pod starts, and is reported.
        """
        uid, end_s = pod.metadata.uid, self._clock.monotonic() + _ISOLATE_S
        while not self._view.has_policies_of(uid):
            if not await wait_event(self._updated, self._clock, end_s - self._clock.monotonic()):
                return not (self._view.synced.is_set() or self._record.exists())
        if not any(one.name.startswith(f"{POLICY_PREFIX}{pod.metadata.namespace}/") for one in self._policy_topics()):
            return True
        if self._starting.get(uid, ("",))[0] != ip:
            self._starting[uid] = ip, asyncio.Event()
        _, loaded = self._starting[uid]
        self._changed.set()
        return await wait_event(loaded, self._clock, _ISOLATE_S)

    async def stop(self, *, leave: bool = False) -> None:
        """Remove the table, unless ``leave`` is true because the pods keep running."""
        try:
            if not leave:
                await self._load("")
        except OSError as error:
            log.warning("event=policy-table-kept reason=%s", error)

    def _view_changed(self, updates: Sequence[TopicUpdate]) -> None:
        if not self.enforced.is_set() or any(one.name not in KINDS and one.name != OWN_NODE for one in updates):
            self._changed.set()
        updated, self._updated = self._updated, asyncio.Event()
        updated.set()

    def _policy_topics(self) -> list[Topic]:
        return [topic for name, topic in self._view.topics.items() if name.startswith(POLICY_PREFIX)]

    async def _follow_policies(self) -> None:
        await self._view.synced.wait()
        while True:
            self._changed.clear()
            waiting = [loaded for _, loaded in self._starting.values()]
            if self._policy_topics():
                await self._enforce()
            else:
                self._starting.clear()
                await self._load("")
            for loaded in waiting:
                loaded.set()
            if self._loaded:
                await self._clock.sleep(_PAUSE_S)
            await (wait_event(self._changed, self._clock, _RELOAD_S) if self._policy_topics() else self._changed.wait())

    async def _enforce(self) -> None:
        topics = self._view.topics
        pods = self._with_starting([Pod.FromString(one.data) for one in topics[OWN_PODS].entries.values()])
        policies = [NetworkPolicy.FromString(topic.entries[""].data) for topic in self._policy_topics()]
        groups = {name: list(topic.entries) for name, topic in topics.items() if name not in KINDS}
        rules = await asyncio.to_thread(ruleset, self._node, policies, pods, groups)
        try:
            await self._load(rules.text)
            why, affected = self._limitation(), [x for x in rules.isolated if not self._is_routed(x.metadata.uid)]
        except OSError as error:
            why, affected = f"the node cannot load the rules: {error}", list(rules.isolated)
        problems = {f"{name} allows less than it says: its namespace has too many rules" for name in rules.too_large}
        self._tell(affected, why, problems)

    def _with_starting(self, stored: Sequence[Pod]) -> list[Pod]:
        """Return the pods that have an address. A starting pod has its own until the API has that too."""
        pods = {pod.metadata.uid: pod for pod in stored}
        self._starting = {
            uid: (ip, loaded)
            for uid, (ip, loaded) in self._starting.items()
            if uid in pods and pods[uid].status.podIP != ip and self._is_routed(uid)
        }
        for uid, (ip, _) in self._starting.items():
            pods[uid].status.podIP = ip
        return [pod for pod in pods.values() if pod.status.podIP]

    async def _load(self, text: str) -> None:
        """Replace the table, or remove it if ``text`` is empty. Raises OSError."""
        if not text:
            self._loaded = ""
            if self._record.exists():
                await load_rules_async(remove_table(policy_table(self._node)), self._enter)
                self._record.unlink()
        elif text != self._loaded or self._clock.monotonic() >= self._loaded_s + _RELOAD_S:
            if not self._record.exists():  # the disk may have become read-only
                self._record.touch()
            async with self._loading:
                self._loaded = ""
                await load_rules_async(text, self._enter)
                await asyncio.to_thread(self._guard.remember)
                self._loaded, self._loaded_s = text, self._clock.monotonic()
        self.enforced.set()

    def _tell(self, isolated: Sequence[Pod], why: str, problems: set[str]) -> None:
        """Report each problem once while it lasts."""
        for problem in sorted(problems - self._logged):
            log.warning("event=policy-not-enforced reason=%r", problem)
        affected = {(pod.metadata.uid, why): pod for pod in isolated if why}
        for key in affected.keys() - self._reported:
            self._report(affected[key], why)
        self._logged, self._reported = problems, set(affected)
