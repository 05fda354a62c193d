"""Says where the installation in a snapshot differs from the present one, and which of the two a restore takes."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from controlplane.api.stored.encryption_at_rest import Encryption
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.formats.text import printable
from controlplane.base.formats.wording import some_of
from controlplane.kube.pod_moves import REBALANCE
from controlplane.recovery.carry_over import is_condition
from controlplane.recovery.installation import KEPT, Installation
from controlplane.recovery.installation_objects import NAMESPACE_KEY, InstallationObjects
from controlplane.store import key_classes as facts

__all__ = ["describe_differences", "shown_facts"]

_DESCRIBED: Final = (facts.BACKUP_SETTINGS, facts.API_ADDRESS, facts.ADDRESSES)
_NAMES_MAX: Final = 8


class _Shown(NamedTuple):
    """The text of a fact, and a value that is only compared, because it is secret or long."""

    text: str = ""
    hidden: object = None


def describe_differences(
    present: Installation,
    saved: Installation,
    result: Installation,
    encryption: Encryption | None,
    now: str = "present",
) -> list[str]:
    """Return a line for each fact that differs. Each line continues "the restore". ``now`` names the present side."""
    ours, theirs, after = (shown_facts(one, encryption) for one in (present, saved, result))
    lines = []
    for name in (name for name in ours if name in theirs and ours[name] != theirs[name]):
        here, there, outcome = ours[name].text, theirs[name].text, after.get(name, _Shown())
        if outcome == ours[name]:
            values = f": {here} (snapshot: {there})" if here != there else ""
            lines.append(f"keeps the {now} {name}{values}")
        elif outcome == theirs[name]:
            lines.append(f"takes the snapshot's {name}" + (f": {there} ({now}: {here})" if here != there else ""))
        else:
            values = f": {outcome.text} ({now}: {here}; snapshot: {there})" if outcome.text else ""
            lines.append(f"combines the {now} {name} with the snapshot's{values}")
    return [printable(line) for line in lines]


def shown_facts(installation: Installation, encryption: Encryption | None) -> dict[str, _Shown]:
    """Describe an installation. A fact is missing if it is unknown, or does not apply."""
    objects, auth = InstallationObjects(installation.keys, encryption), installation.auth
    settings = objects.shown_backup_settings()
    is_on = settings is not None and settings.enabled
    shown = {"state of backups": _Shown("on" if is_on else "off")}
    shown["backup location"] = _Shown(settings.place if settings else "none")
    if settings is not None:
        shown["backup schedule"] = _Shown(settings.schedule, (settings.every_s, settings.trial_every_s))
        shown["backup retention"] = _Shown(settings.retention)
        if settings.key:
            shown["backup secret"] = _Shown(hidden=settings.key)
            shown["bucket credentials"] = _Shown(hidden=settings.environment)
    shown[facts.API_ADDRESS.name] = _Shown(_api_address(installation) or "none")
    own_id = str(installation.cluster_id).encode()
    ips = (key.rpartition(b"/")[2] for key, kv in installation.only(facts.ADDRESSES).items() if kv.value == own_id)
    shown[facts.ADDRESSES.name] = _names(ip.decode(errors="replace") for ip in ips)
    if (namespace := objects.get(NAMESPACE_KEY)) is not None:
        shown["automatic rebalancing"] = _Shown(namespace.metadata.annotations.get(REBALANCE, "off"))
    nodes = {name: objects.get(key) for name, key in objects.nodes().items()}
    shown["nodes"] = _names(nodes)
    shown["cordons"] = _names(name for name, node in nodes.items() if node is not None and node.spec.unschedulable)
    shown["node labels"] = _Shown(hidden={name: dict(one.metadata.labels) for name, one in nodes.items() if one})
    taints = ((name, taint) for name, one in nodes.items() if one for taint in one.spec.taints)
    shown["node taints"] = _names(
        f"{one.key}={one.value}:{one.effect} on {name}" for name, one in taints if not is_condition(one.key)
    )
    shown["authentication of the etcd API"] = _Shown("on" if auth.enabled else "off")
    shown["users and roles of the etcd API"] = _Shown(hidden=(auth.users, auth.roles))
    for fact in (one for one in KEPT if not one.is_busy and one not in _DESCRIBED):
        shown[fact.name] = _Shown(hidden={key: kv.value for key, kv in installation.only(fact).items()})
    return shown


def _api_address(installation: Installation) -> str:
    for kv in installation.only(facts.API_ADDRESS).values():
        with suppress(ValueError, TypeError, KeyError):  # machines ignore a damaged value too
            if (stored := parse_json(kv.value))["cluster_id"] == installation.cluster_id:
                return str(stored["address"])
    return ""


def _names(names: Iterable[str]) -> _Shown:
    ordered = sorted(names)
    return _Shown(some_of(ordered, _NAMES_MAX) or "none", ordered)
