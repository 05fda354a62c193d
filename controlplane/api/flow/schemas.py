"""Match requests to FlowSchemas, and divide the seats of a replica among the priority levels."""

from __future__ import annotations

import math
from collections.abc import Collection, Container, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from controlplane.api.flow.defaults import MANDATORY, default_levels, default_schemas
from controlplane.kube.users import Attributes, UserInfo, service_account
from controlplane.pb.k8s.flowcontrol_v1_pb2 import (
    FlowSchema,
    NonResourcePolicyRule,
    PriorityLevelConfiguration,
    ResourcePolicyRule,
    Subject,
)

__all__ = ["SEATS_MAX", "Configuration", "LevelLimits", "distinguisher"]


#: The seats of a replica whose event loop does not lag. A kube-apiserver has as many.
SEATS_MAX: Final = 600
#: How many requests of administrators may wait: in each of their flows, and in all of them.
_EXEMPT_WAITING_MAX: Final = (5_000, 20_000)
#: Lease renewals need few seats, but a late one unseats a leader. So their level gets more turns than its shares say.
_RENEWALS, _RENEWALS_FACTOR = "leader-election", 10


@dataclass(frozen=True, slots=True)
class LevelLimits:
    """The limits of a priority level, while the replica has :data:`SEATS_MAX` seats.

    Attributes:
        shares: its weight when several levels wait.
        nominal_seats: the seats that it can always take.
        seats_max: the seats that it can take while other levels leave them free.
        flow_waiting_max, waiting_max: how many requests may wait in one flow, and in all flows.
    """

    uid: str
    is_exempt: bool
    shares: int
    nominal_seats: int
    seats_max: int
    flow_waiting_max: int
    waiting_max: int


class Configuration:
    """The FlowSchemas and priority levels in force: the stored ones, and the defaults whose names they do not have."""

    def __init__(self, schemas: Iterable[FlowSchema] = (), levels: Iterable[PriorityLevelConfiguration] = ()) -> None:
        self.levels = _limits({one.metadata.name: one for one in _with_defaults(levels, default_levels())}.values())
        named = {one.metadata.name: one for one in _with_defaults(schemas, default_schemas())}
        usable = (one for one in named.values() if one.spec.priorityLevelConfiguration.name in self.levels)
        self._schemas = sorted(usable, key=lambda one: (one.spec.matchingPrecedence or 1_000, one.metadata.name))
        self._last_resort = named["catch-all"]

    def schema_for(self, user: UserInfo, request: Attributes) -> FlowSchema:
        """Return the matching FlowSchema with the lowest precedence."""
        for schema in self._schemas:
            for rule in schema.spec.rules:
                if any(_is_subject(subject, user) for subject in rule.subjects) and (
                    any(_covers_url(one, request) for one in rule.nonResourceRules)
                    if request.url
                    else any(_covers_resource(one, request) for one in rule.resourceRules)
                ):
                    return schema
        return self._last_resort


def distinguisher(schema: FlowSchema, user: UserInfo, request: Attributes) -> str:
    """Return the name of a request's flow within its FlowSchema."""
    return {"ByUser": user.name, "ByNamespace": request.namespace}.get(schema.spec.distinguisherMethod.type, "")


def _with_defaults[ObjectT: (FlowSchema, PriorityLevelConfiguration)](
    stored: Iterable[ObjectT], defaults: Iterable[ObjectT]
) -> Iterator[ObjectT]:
    """Yield the objects so that a later one replaces an earlier one of the same name. Earlier releases stored any spec
    under a mandatory name, so such an object gives only its uid."""
    by_name = {one.metadata.name: one for one in defaults}
    yield from by_name.values()
    for one in stored:
        name = one.metadata.name
        yield type(one)(metadata=one.metadata, spec=by_name[name].spec) if name in MANDATORY else one


def _limits(levels: Collection[PriorityLevelConfiguration]) -> dict[str, LevelLimits]:
    limited = {one.metadata.name: one.spec.limited for one in levels if one.spec.type != "Exempt"}
    shares = {name: max(0, spec.nominalConcurrencyShares) for name, spec in limited.items()}
    total = sum(shares.values())
    nominal = {name: math.ceil(SEATS_MAX * own / total) for name, own in shares.items()}
    lendable = {name: round(nominal[name] * spec.lendablePercent / 100) for name, spec in limited.items()}
    all_lendable, found = sum(lendable.values()), {}
    for level in levels:
        name, uid = level.metadata.name, level.metadata.uid
        if name not in limited:
            found[name] = LevelLimits(uid, True, total, SEATS_MAX, SEATS_MAX, *_EXEMPT_WAITING_MAX)
            continue
        spec, borrowed = limited[name], all_lendable - lendable[name]
        if spec.HasField("borrowingLimitPercent"):
            borrowed = min(borrowed, round(nominal[name] * spec.borrowingLimitPercent / 100))
        queuing = spec.limitResponse.queuing
        length = queuing.queueLengthLimit if spec.limitResponse.type == "Queue" else 0
        waiting = queuing.handSize * length, queuing.queues * length
        weight = shares[name] * (_RENEWALS_FACTOR if name == _RENEWALS else 1)
        found[name] = LevelLimits(uid, False, weight, nominal[name], nominal[name] + borrowed, *waiting)
    return found


def _is_subject(subject: Subject, user: UserInfo) -> bool:
    if subject.kind == "User":
        return subject.user.name in ("*", user.name)
    if subject.kind == "Group":
        return subject.group.name in ("*", *user.groups)
    namespace, name = service_account(user.name)
    return bool(name) and subject.serviceAccount.namespace == namespace and subject.serviceAccount.name in ("*", name)


def _covers_resource(rule: ResourcePolicyRule, request: Attributes) -> bool:
    return (
        _has(rule.verbs, request.verb)
        and _has(rule.apiGroups, request.group)
        and _has(rule.resources, request.path)
        and (_has(rule.namespaces, request.namespace) if request.namespace else rule.clusterScope)
    )


def _covers_url(rule: NonResourcePolicyRule, request: Attributes) -> bool:
    prefixes = tuple(f"{url.removesuffix('*').removesuffix('/')}/" for url in rule.nonResourceURLs)
    return _has(rule.verbs, request.verb) and (
        _has(rule.nonResourceURLs, request.url) or request.url.startswith(prefixes)
    )


def _has(listed: Container[str], value: str) -> bool:
    return "*" in listed or value in listed
