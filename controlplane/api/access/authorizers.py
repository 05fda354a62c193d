"""The ordered list of authorizers. As in Kubernetes, each one allows a request, denies it, or has no opinion. The first
opinion decides, and a request without any opinion is refused.

Roles and bindings are cached in memory. A request refreshes the cache if it is more than a second old. A request that
needs a quorum refreshes with a quorum, so even a lagging replica decides by permissions that held at most a second ago.
Other requests refresh from this replica's own store. A request is refused only after a read that began after the
request arrived.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

from controlplane.api.access.node_access import why_not_for_agent
from controlplane.api.access.node_authorizer import NodeAuthorizer, node_of
from controlplane.api.access.permissions import Permissions
from controlplane.base.security.identity import ADMINS, MEMBERS, Identity
from controlplane.kube.calls import ResourceCalls
from controlplane.kube.users import Attributes, UserInfo

__all__ = ["AccessQuery", "Authorizers", "Decision"]


class AccessQuery(NamedTuple):
    """Asks whether a user may do something. With ``local``, the roles must be read without a quorum. If one of our
    agents calls over gRPC, ``agent_call`` has its identity, the method and the message."""

    user: UserInfo
    attributes: Attributes
    local: bool = False
    agent_call: tuple[Identity, str, Any] | None = None


class Decision(NamedTuple):
    """The opinion of an authorizer. An authorizer without an opinion returns None."""

    is_allowed: bool
    reason: str


_Authorizer = Callable[[AccessQuery], Awaitable[Decision | None]]
_ADMIN: Final = Decision(True, f"{ADMINS} may do everything")
_KUBELET: Final = Decision(True, "the node authorizer allows it")
_KUBELET_API: Final = ("nodes/log", "nodes/metrics", "nodes/proxy", "nodes/stats")


class Authorizers:
    """Decides the queries of all frontends. ``modes`` is ``AccessSettings.modes``."""

    def __init__(self, calls: ResourceCalls, nodes: NodeAuthorizer, roles: Permissions, modes: frozenset[str]) -> None:
        self._calls, self._nodes, self._roles = calls, nodes, roles
        kubelets = (self._kubelets,) if "Node" in modes else ()
        self._in_order: list[_Authorizer] = [self._agents, self._admins, *kubelets, self._replicas, self._by_roles]

    async def decide(self, query: AccessQuery) -> Decision:
        """Return the first opinion. Raises ApiError if the store cannot be read."""
        for authorizer in self._in_order:
            if (decision := await authorizer(query)) is not None:
                return decision
        return Decision(False, "")

    async def _agents(self, query: AccessQuery) -> Decision | None:
        if query.agent_call is None:
            return None
        refusal = await why_not_for_agent(*query.agent_call, self._calls)
        return Decision(not refusal, refusal or "an agent needs it")

    async def _admins(self, query: AccessQuery) -> Decision | None:
        return _ADMIN if ADMINS in query.user.groups else None

    async def _kubelets(self, query: AccessQuery) -> Decision | None:
        node = node_of(query.user)
        return _KUBELET if node and await self._nodes.allows(node, query.attributes) else None

    async def _replicas(self, query: AccessQuery) -> Decision | None:
        asked = query.attributes
        is_allowed = MEMBERS in query.user.groups and not asked.group and asked.path in _KUBELET_API
        return Decision(True, "replicas may call kubelets") if is_allowed else None

    async def _by_roles(self, query: AccessQuery) -> Decision | None:
        user, attributes, local, _ = query
        await self._roles.ensure_recent(local=local)
        if not (why := self._roles.why(user, attributes)):
            await self._roles.refresh(local=local, anew=True)
            why = self._roles.why(user, attributes)
        return Decision(True, why) if why else None
