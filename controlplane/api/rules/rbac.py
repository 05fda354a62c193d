"""Authorization by Kubernetes' roles and bindings (RBAC). This module does no I/O and reads no clock.

A request is allowed if a rule of a role matches its verb and resource, and a binding grants this role to the user or to
one of the user's groups. No rule can deny a request. See https://kubernetes.io/docs/reference/access-authn-authz/rbac/.

Roles and bindings are read from JSON that any client may have written to the store. Unreadable parts grant nothing.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from controlplane.kube.labels import selector_matches_labels
from controlplane.kube.users import Attributes, UserInfo, user_name
from controlplane.pb.k8s.meta_v1_pb2 import LabelSelector

__all__ = [
    "GROUP",
    "OPEN_BINDING",
    "Binding",
    "RbacPolicy",
    "RbacRole",
    "Rule",
    "parse_binding",
    "parse_role",
    "parse_rules",
    "selects",
]


#: The API group of roles and bindings.
GROUP: Final = "rbac.authorization.k8s.io"
#: The ClusterRoleBinding with which 0.9.0 and earlier made every user an administrator. It grants nothing.
OPEN_BINDING: Final = "users-may-do-everything"
#: Limit for the permissions that one role or binding grants, counted as single verbs on single resources. Each of them
#: is compared with the permissions of the user who writes the role or binding.
_GRANTED_MAX: Final = 20_000


@dataclass(frozen=True, slots=True)
class Rule:
    """A PolicyRule. It allows verbs on resources, or on non-resource URLs."""

    verbs: frozenset[str]
    groups: frozenset[str] = frozenset()
    resources: frozenset[str] = frozenset()
    names: frozenset[str] = frozenset()
    urls: tuple[str, ...] = ()

    @property
    def is_everything(self) -> bool:
        """Whether the rule allows every verb on every resource."""
        return not self.names and "*" in self.verbs and "*" in self.groups and "*" in self.resources

    def allows(self, attributes: Attributes) -> bool:
        if not ("*" in self.verbs or attributes.verb in self.verbs):
            return False
        if attributes.url:
            return any(_url_matches(url, attributes.url) for url in self.urls)
        return (
            ("*" in self.groups or attributes.group in self.groups)
            and self._names_resource(attributes.path, attributes.subresource)
            and (not self.names or attributes.name in self.names)
        )

    def _names_resource(self, path: str, subresource: str) -> bool:
        if "*" in self.resources or path in self.resources:
            return True
        return bool(subresource) and f"*/{subresource}" in self.resources

    def as_json(self) -> dict[str, Any]:
        """The rule as a PolicyRule of a role."""
        listed = {"verbs": self.verbs, "apiGroups": self.groups, "resources": self.resources,
                  "resourceNames": self.names, "nonResourceURLs": self.urls}  # fmt: skip
        return {name: sorted(values) for name, values in listed.items() if values}


def _url_matches(pattern: str, url: str) -> bool:
    return pattern in ("*", url) or (pattern.endswith("*") and url.startswith(pattern[:-1]))


@dataclass(frozen=True, slots=True)
class RbacRole:
    """A ClusterRole or, with a namespace, a Role. If ``selectors`` is set, the role has the rules of the ClusterRoles
    that these select, instead of its own."""

    namespace: str
    name: str
    rules: tuple[Rule, ...]
    labels: Mapping[str, str] = field(default_factory=dict)
    selectors: tuple[Mapping[str, Any], ...] | None = None

    @property
    def kind(self) -> str:
        return "Role" if self.namespace else "ClusterRole"


@dataclass(frozen=True, slots=True)
class Binding:
    """A ClusterRoleBinding or, with a namespace, a RoleBinding. ``subjects`` are pairs of "User" or "Group" and a
    name."""

    namespace: str
    name: str
    role_kind: str
    role: str
    subjects: tuple[tuple[str, str], ...]

    @property
    def role_key(self) -> tuple[str, str]:
        """Namespace and name of the role."""
        return (self.namespace if self.role_kind == "Role" else "", self.role)

    @property
    def is_sound(self) -> bool:
        """Whether the binding grants its role: it may refer to a role of this kind, and is not ``OPEN_BINDING``."""
        if not self.namespace and self.name == OPEN_BINDING:
            return False
        return self.role_kind == "ClusterRole" or (self.role_kind == "Role" and bool(self.namespace))

    def __str__(self) -> str:
        if self.namespace:
            return f'RoleBinding "{self.name}/{self.namespace}"'
        return f'ClusterRoleBinding "{self.name}"'


class _Grant(NamedTuple):
    """The rules that a binding grants to one of its subjects."""

    binding: Binding
    subject: tuple[str, str]
    rules: tuple[Rule, ...]


class RbacPolicy:
    """All roles and bindings at one revision."""

    def __init__(self, roles: Iterable[RbacRole] = (), bindings: Iterable[Binding] = ()) -> None:
        self._roles = {(role.namespace, role.name): role for role in roles}
        #: Cache for the rules of aggregated roles, because bindings in many namespaces may refer to the same role.
        self._aggregated: dict[tuple[str, str], tuple[Rule, ...]] = {}
        #: By the subject and the namespace of the binding, because one subject may be bound in thousands of namespaces.
        self._grants: dict[tuple[tuple[str, str], str], list[_Grant]] = {}
        #: The subjects that may use every verb on every resource in the whole cluster.
        self._unlimited: set[tuple[str, str]] = set()
        for binding in sorted(bindings, key=lambda one: (one.namespace, one.name)):
            rules = (self.rules_of_role(*binding.role_key) if binding.is_sound else None) or ()
            if not binding.namespace and any(rule.is_everything for rule in rules):
                self._unlimited.update(binding.subjects)
            for subject in binding.subjects:
                self._grants.setdefault((subject, binding.namespace), []).append(_Grant(binding, subject, rules))

    def rules_of_role(self, namespace: str, name: str) -> tuple[Rule, ...] | None:
        """The rules of a Role or, without a namespace, of a ClusterRole. None if there is no such role."""
        role = self._roles.get((namespace, name))
        if role is None or role.selectors is None:
            return None if role is None else role.rules
        if (known := self._aggregated.get((namespace, name))) is not None:
            return known
        # An aggregated role may select other aggregated roles, and even itself.
        met, waiting = {name}, [role]
        rules: dict[Rule, None] = {}
        while waiting:
            role = waiting.pop()
            if role.selectors is None:
                rules.update(dict.fromkeys(role.rules))
                continue
            for other in self._roles.values():
                new = not other.namespace and other.name not in met
                if new and any(selects(selector, other.labels) for selector in role.selectors):
                    met.add(other.name)
                    waiting.append(other)
        together = self._aggregated[namespace, name] = tuple(rules)
        return together

    def _granted(self, user: UserInfo, namespace: str) -> Iterator[_Grant]:
        """The grants that apply in a namespace. If it is empty, those that apply in the whole cluster."""
        for subject in (("User", user.name), *(("Group", group) for group in user.groups)):
            yield from self._grants.get((subject, ""), ())
            if namespace:
                yield from self._grants.get((subject, namespace), ())

    def may_everything(self, user: UserInfo) -> bool:
        """Whether the user may use every verb on every resource in the whole cluster."""
        return not self._unlimited.isdisjoint([("User", user.name), *zip(itertools.repeat("Group"), user.groups)])

    def why(self, user: UserInfo, attributes: Attributes) -> str:
        """Explain which binding allows a request. Empty if none does."""
        for binding, (kind, name), rules in self._granted(user, attributes.namespace):
            if any(rule.allows(attributes) for rule in rules):
                return f'RBAC: allowed by {binding} of {binding.role_kind} "{binding.role}" to {kind} "{name}"'
        return ""

    def rules_of(self, user: UserInfo, namespace: str) -> list[Rule]:
        """All rules that apply to a user in a namespace."""
        return list(dict.fromkeys(rule for grant in self._granted(user, namespace) for rule in grant.rules))

    def lacking(self, user: UserInfo, namespace: str, rules: Sequence[Rule]) -> list[Rule]:
        """The single permissions in ``rules`` that a user does not have in a namespace (empty: in the whole cluster).

        Raises:
            ValueError: the rules contain too many permissions to compare.
        """
        if sum(map(_singles, rules)) > _GRANTED_MAX:
            raise ValueError(f"the rules give more than {_GRANTED_MAX} permissions: write several roles, or use '*'")
        own = self.rules_of(user, namespace)
        return [single for rule in rules for single in _split(rule) if not any(_covers(one, single) for one in own)]


def _singles(rule: Rule) -> int:
    return len(rule.verbs) * (len(rule.groups) * len(rule.resources) * max(1, len(rule.names)) + len(rule.urls))


def _split(rule: Rule) -> Iterator[Rule]:
    """Split a rule into rules with one verb, one group, one resource, and at most one name each."""
    names = sorted(rule.names) or [""]
    for verb in sorted(rule.verbs):
        for group, resource, name in itertools.product(sorted(rule.groups), sorted(rule.resources), names):
            only = frozenset((name,)) if name else frozenset[str]()
            yield Rule(frozenset((verb,)), frozenset((group,)), frozenset((resource,)), only)
        for url in rule.urls:
            yield Rule(frozenset((verb,)), urls=(url,))


def _covers(own: Rule, single: Rule) -> bool:
    """Whether a rule includes a single permission that :func:`_split` returned."""
    if not ("*" in own.verbs or single.verbs <= own.verbs):
        return False
    if single.urls:
        (url,) = single.urls
        # "/a*" includes "/a/*", but "/a/b" does not.
        return any(one in ("*", url) or (one.endswith("*") and url.startswith(one[:-1])) for one in own.urls)
    (path,) = single.resources
    return (
        ("*" in own.groups or single.groups <= own.groups)
        and own._names_resource(path, path.partition("/")[2])
        and (not own.names or (bool(single.names) and single.names <= own.names))
    )


def selects(selector: Mapping[str, Any], labels: Mapping[str, str]) -> bool:
    """Whether a LabelSelector in JSON matches the labels. An unreadable selector matches nothing."""
    try:
        return selector_matches_labels(LabelSelector(**selector), labels)
    except TypeError, ValueError:
        return False


def parse_role(namespace: str, name: str, labels: Mapping[str, str], fields: Mapping[str, Any]) -> RbacRole:
    """Create a role from its metadata and its other fields."""
    selectors = None
    if isinstance(fields.get("aggregationRule"), Mapping):
        listed = fields["aggregationRule"].get("clusterRoleSelectors")
        selectors = tuple(_mapping(one) for one in listed) if isinstance(listed, list) else ()
    return RbacRole(namespace, name, parse_rules(fields.get("rules")), dict(labels), selectors)


def parse_rules(listed: Any) -> tuple[Rule, ...]:
    """Create rules from a list of PolicyRules."""
    return tuple(
        Rule(
            frozenset(_texts(one, "verbs")),
            frozenset(_texts(one, "apiGroups")),
            frozenset(_texts(one, "resources")),
            frozenset(_texts(one, "resourceNames")),
            tuple(_texts(one, "nonResourceURLs")),
        )
        for one in (listed if isinstance(listed, list) else ())
        if isinstance(one, Mapping) and not _is_odd(one)
    )


def parse_binding(namespace: str, name: str, fields: Mapping[str, Any]) -> Binding:
    """Create a binding from its metadata and its other fields."""
    ref = _mapping(fields.get("roleRef"))
    listed = fields.get("subjects")
    subjects = (_subject(_mapping(one), namespace) for one in (listed if isinstance(listed, list) else ()))
    return Binding(
        namespace, name, str(ref.get("kind")), str(ref.get("name")), tuple(one for one in subjects if one is not None)
    )


def _subject(subject: Mapping[str, Any], namespace: str) -> tuple[str, str] | None:
    kind, name = subject.get("kind"), subject.get("name")
    if not isinstance(name, str) or not name:
        return None
    if kind == "ServiceAccount":
        return "User", user_name(str(subject.get("namespace") or namespace), name)
    return (kind, name) if kind in ("User", "Group") else None


def _is_odd(rule: Mapping[str, Any]) -> bool:
    """Whether ``resourceNames`` is set but contains no names. Such a rule must not be read as one without names, which
    would apply to all objects."""
    names = rule.get("resourceNames")
    return bool(names) and not _texts(rule, "resourceNames")


def _mapping(value: Any) -> Mapping[str, Any]:
    return value if isinstance(value, Mapping) else {}


def _texts(values: Mapping[str, Any], name: str) -> list[str]:
    listed = values.get(name)
    return [one for one in listed if isinstance(one, str)] if isinstance(listed, list) else []
