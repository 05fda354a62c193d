"""The audit policy of Kubernetes. It decides how much of each request is recorded. The first rule that matches applies.

See https://kubernetes.io/docs/tasks/debug/debug-cluster/audit/#audit-policy.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Final

from controlplane.kube.encoding.config_file import Section, nearest, read_config
from controlplane.kube.users import Attributes, UserInfo

__all__ = ["AuditPolicy", "AuditRule", "Level"]

log = logging.getLogger("quarterdeck.audit")

STAGES: Final = ("RequestReceived", "ResponseStarted", "ResponseComplete", "Panic")
#: The keys that select the requests of a rule.
_SELECTORS: Final = ("users", "userGroups", "verbs", "resources", "namespaces", "nonResourceURLs")
_GROUP_SELECTORS: Final = ("group", "resources", "resourceNames")
_OMISSIONS: Final = ("omitStages", "omitManagedFields")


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
        """Read a policy file. Raises ConfigError with the file, the line and the reason.

        Unknown keys are logged instead of refused, as by kube-apiserver: earlier releases ran with such files.
        """
        top = read_config(file, "audit.k8s.io/v1", "Policy", has_secrets=False)
        top.expect("apiVersion", "kind", "metadata", "rules", *_OMISSIONS)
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


def _has_unknown_selector(section: Section, selectors: Sequence[str], *others: str) -> bool:
    """Log the unknown keys, and return whether one of them seems meant to select requests."""
    return any(
        nearest(key, (*selectors, *others)) not in others
        and (nearest(key, selectors) is not None or isinstance(section.values.get(key), list))
        for key in section.expect(*selectors, *others)
    )


def _rule(one: Section, omit_stages: frozenset[str], omit_managed_fields: bool) -> AuditRule:
    is_doubtful = _has_unknown_selector(one, _SELECTORS, "level", *_OMISSIONS)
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
    doubtful_groups = [group for group in resources if _has_unknown_selector(group, _GROUP_SELECTORS)]
    if (is_doubtful or doubtful_groups) and level != "Metadata":
        # The rule matches more than its author meant. It must neither hide these requests nor record their Secrets.
        why = "the rule has an unknown key and so matches too much; it records at the level Metadata until you fix it"
        log.warning("event=audit_rule_changed reason=%r", str(one.invalid(why)))
        level = "Metadata"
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
