"""The audit policy of Kubernetes. It decides how much of each request is recorded. The first rule that matches applies.

See https://kubernetes.io/docs/tasks/debug/debug-cluster/audit/#audit-policy.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Final

from controlplane.kube.encoding.config_file import Section, read_config
from controlplane.kube.users import Attributes, UserInfo

__all__ = ["AuditPolicy", "AuditRule", "Level"]

STAGES: Final = ("RequestReceived", "ResponseStarted", "ResponseComplete", "Panic")


class Level(IntEnum):
    """The amount of data that is recorded for a request. The names are those of Kubernetes."""

    None_ = 0
    Metadata = 1
    Request = 2
    RequestResponse = 3

    def __str__(self) -> str:
        return self.name.rstrip("_")


_LEVELS: Final = {str(level): level for level in Level}


@dataclass(frozen=True, slots=True)
class AuditRule:
    """A rule of a policy. An empty field matches every request. Each item of ``resources`` has a group, resources and
    object names."""

    level: Level
    omit_stages: frozenset[str] = frozenset()
    omit_managed_fields: bool = False
    users: frozenset[str] = frozenset()
    groups: frozenset[str] = frozenset()
    verbs: frozenset[str] = frozenset()
    namespaces: frozenset[str] = frozenset()
    resources: tuple[tuple[str, tuple[str, ...], tuple[str, ...]], ...] = ()
    urls: tuple[str, ...] = ()

    def matches(self, user: UserInfo, asked: Attributes) -> bool:
        if self.users and user.name not in self.users:
            return False
        if self.groups and self.groups.isdisjoint(user.groups):
            return False
        if self.verbs and asked.verb not in self.verbs:
            return False
        if self.namespaces or self.resources:
            return not asked.url and self._matches_resource(asked)
        return not self.urls or (bool(asked.url) and any(_url_matches(url, asked.url) for url in self.urls))

    def _matches_resource(self, asked: Attributes) -> bool:
        if self.namespaces and asked.namespace not in self.namespaces:
            return False
        return not self.resources or any(
            group in (asked.group, "*")
            and (not names or asked.name in names)
            and (not listed or _is_listed(asked, listed))
            for group, listed, names in self.resources
        )


def _is_listed(asked: Attributes, listed: Sequence[str]) -> bool:
    """Whether a list of resources matches the request. Items have the form ``pods``, ``pods/log``, ``*``, ``*/status``
    or ``pods/*``. The last form matches ``pods`` too."""
    wanted = {"*", asked.path, f"{asked.resource}/*"}
    if asked.subresource:
        wanted.add(f"*/{asked.subresource}")
    return not wanted.isdisjoint(listed)


def _url_matches(pattern: str, url: str) -> bool:
    return pattern in ("*", url) or (pattern.endswith("*") and url.startswith(pattern.rstrip("*")))


class AuditPolicy:
    """The rules of a policy file."""

    _NOTHING: Final = AuditRule(Level.None_)

    def __init__(self, rules: Sequence[AuditRule]) -> None:
        self._rules = tuple(rules)

    @classmethod
    def read(cls, file: Path) -> AuditPolicy:
        """Read a policy file. Raises ConfigError with the file, the line and the reason."""
        top = read_config(file, "audit.k8s.io/v1", "Policy")
        rules = top.sections("rules")
        if not rules:
            raise top.invalid("Required value: a policy without rules records nothing", "rules")
        return cls([_rule(one, _stages(top), top.flag("omitManagedFields")) for one in rules])

    def rule_for(self, user: UserInfo, asked: Attributes) -> AuditRule:
        """Find the first rule that matches a request."""
        return next((rule for rule in self._rules if rule.matches(user, asked)), self._NOTHING)


def _stages(section: Section) -> frozenset[str]:
    found = section.texts("omitStages")
    for number, stage in enumerate(found):
        if stage not in STAGES:
            why = f'Invalid value: "{stage}": allowed stages are {", ".join(STAGES)}'
            raise section.invalid(why, "omitStages", number)
    return frozenset(found)


def _rule(one: Section, omit_stages: frozenset[str], omit_managed_fields: bool) -> AuditRule:
    level = one.text("level")
    if level not in _LEVELS:
        why = f'Unsupported value: "{level}": supported values: {", ".join(_LEVELS)}'
        raise one.invalid(why, "level")
    resources, urls = one.sections("resources"), one.texts("nonResourceURLs")
    if urls and (resources or one.texts("namespaces")):
        raise one.invalid("Invalid value: rules cannot apply to both regular resources and non-resource URLs")
    for number, url in enumerate(urls):
        if url != "*" and (not url.startswith("/") or "*" in url[:-1]):
            why = f'Invalid value: "{url}": must begin with /, and may have a * at its end only'
            raise one.invalid(why, "nonResourceURLs", number)
    return AuditRule(
        _LEVELS[level],
        omit_stages | _stages(one),
        one.flag("omitManagedFields") if "omitManagedFields" in one else omit_managed_fields,
        users=frozenset(one.texts("users")),
        groups=frozenset(one.texts("userGroups")),
        verbs=frozenset(one.texts("verbs")),
        namespaces=frozenset(one.texts("namespaces")),
        resources=tuple(
            (group.text("group"), tuple(group.texts("resources")), tuple(group.texts("resourceNames")))
            for group in resources
        ),
        urls=tuple(urls),
    )
