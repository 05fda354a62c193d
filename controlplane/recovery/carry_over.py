"""Decides which installation a cluster has after a restore. All functions are pure.

By default, that is the present installation. ``with_settings`` takes the owner's settings from the snapshot instead.
Invariant: even then, no key, token, password or backup secret that was replaced or deleted comes back, and the
retention of backups does not get shorter.
"""

from __future__ import annotations

import copy
from collections.abc import Collection
from dataclasses import replace
from typing import Any, Final

from controlplane.api.nodes.podcidr import PODCIDR_PREFIX
from controlplane.api.stored.encryption_at_rest import Encryption
from controlplane.base.errors import ConfigError
from controlplane.kube.backups import BackupSettings
from controlplane.kube.movable_addresses import ANNOTATION as ADDRESSES_ANNOTATION
from controlplane.kube.pod_moves import REBALANCE
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.recovery.installation import Installation
from controlplane.recovery.installation_objects import NAMESPACE_KEY, SETTINGS_KEY, InstallationObjects
from controlplane.store import key_classes as facts
from controlplane.store.auth import Auth

__all__ = ["KEPT_ANNOTATIONS", "carry_over", "for_new_cluster", "is_condition", "is_foreign", "with_present_settings"]

#: The annotations of the namespace kube-system that belong to the installation.
KEPT_ANNOTATIONS: Final = frozenset({REBALANCE, ADDRESSES_ANNOTATION})
_BACKUP_FACTS: Final = (facts.BACKUP_SETTINGS, facts.BACKUP_STATUS, facts.BACKUP_KINDS)
#: A location may still get backups for this long after `qd backup enable` has named another one.
_LEAVING_MS: Final = 15_000


def is_foreign(present: Installation, saved: Installation, encryption: Encryption | None) -> bool:
    """Whether the snapshot is neither of this cluster nor of one that it was restored from; see ``lineage``."""
    ours, theirs = (InstallationObjects(one.keys, encryption).get(NAMESPACE_KEY) for one in (present, saved))
    if ours is None or theirs is None:
        return present.cluster_id != saved.cluster_id
    return bool(ours.metadata.uid != theirs.metadata.uid)


def carry_over(
    present: Installation,
    saved: Installation,
    encryption: Encryption | None = None,
    *,
    with_settings: bool = False,
    with_backups: bool = False,
    has_machines: bool = True,
) -> Installation:
    """Return the installation for the restored state.

    Args:
        with_backups: a cluster that never had backups takes the snapshot's settings for them.
        has_machines: False if the present machines are lost. The snapshot's Nodes then return with their volumes.

    Raises:
        ConfigError: ``with_settings`` needs a Secret that cannot be read here.
    """
    result = InstallationObjects(present.keys, encryption)
    theirs = InstallationObjects(saved.keys, encryption)
    kept_annotations = set(KEPT_ANNOTATIONS)
    if not has_machines:
        result.keys = dict(present.without(facts.NODES, facts.NODE_RECORDS).keys)
    if not has_machines or is_foreign(present, saved, encryption):
        _add_nodes(result, theirs)
        result.keys = saved.only(facts.POD_RANGES, facts.NODE_RECORDS) | result.keys
    if with_settings or (with_backups and SETTINGS_KEY not in result.keys):
        _take_backups(result, theirs, saved)
    if with_settings:
        _take_nodes(result, theirs)
        kept_annotations.remove(REBALANCE)
        if has_machines and saved.cluster_id == present.cluster_id:  # another cluster may still use its addresses
            for key in present.only(facts.API_ADDRESS, facts.ADDRESSES):
                del result.keys[key]
            result.keys |= saved.only(facts.API_ADDRESS, facts.ADDRESSES)
            kept_annotations.remove(ADDRESSES_ANNOTATION)
    if saved.restores.number > present.restores.number:
        result.keys |= saved.only(facts.RESTORES)
    _note_former_lineage(result, theirs)
    _restore_namespace(result, theirs, kept_annotations)
    auth = _auth(present.auth, saved.auth, with_settings=with_settings)
    return replace(present, keys=result.keys, ttls={**saved.ttls, **present.ttls}, auth=auth)


def _add_nodes(result: InstallationObjects, theirs: InstallationObjects) -> None:
    """Add the Nodes on which the snapshot's pods run, unless a present machine has their name or their pod range."""
    names = result.nodes()
    for name, key in theirs.nodes().items():
        node = theirs.get(key)
        claim = None if node is None else result.keys.get((PODCIDR_PREFIX + node.spec.podCIDR).encode())
        if name not in names and (claim is None or claim.value == name.encode()):
            result.keys[key] = theirs.keys[key]


def _take_nodes(result: InstallationObjects, theirs: InstallationObjects) -> None:
    """Take the labels, taints and cordons of the Nodes that still exist."""
    saved_keys = theirs.nodes()
    for name, key in result.nodes().items():
        node, saved = result.get(key), theirs.get(saved_keys.get(name, b""))
        if node is not None and saved is not None and node.metadata.uid == saved.metadata.uid:
            node.metadata.labels.clear()
            node.metadata.labels.update(saved.metadata.labels)
            taints = [one for one in node.spec.taints if is_condition(one.key)]
            taints += [one for one in saved.spec.taints if not is_condition(one.key)]
            node.spec.ClearField("taints")
            node.spec.taints.extend(taints)
            node.spec.unschedulable = saved.spec.unschedulable
            result.put(key, node)


def is_condition(taint: str) -> bool:
    """Whether Kubernetes itself sets the taint with this key, to say how a machine is now."""
    return taint.startswith(("node.kubernetes.io/", "node.cloudprovider.kubernetes.io/"))


def _take_backups(result: InstallationObjects, theirs: InstallationObjects, saved: Installation) -> None:
    if SETTINGS_KEY not in result.keys:
        if not any(facts.fact_of(key) is facts.BACKUP_KINDS for key in result.keys):  # otherwise the Secret was deleted
            result.keys |= saved.only(*_BACKUP_FACTS)
        return
    now, then = result.backup_settings(), theirs.backup_settings()
    if now is None or (then is None and SETTINGS_KEY in theirs.keys):
        raise ConfigError(
            "--with-settings cannot read the backup settings: give the replicas' --encryption-provider-config"
        )
    if then is None:
        result.set_backup_settings(replace(now, enabled=False))
        return
    taken = replace(
        now, enabled=then.enabled, every_s=then.every_s, trial_every_s=then.trial_every_s,
        keep_last=max(now.keep_last, then.keep_last), keep_hourly=max(now.keep_hourly, then.keep_hourly),
        keep_daily=max(now.keep_daily, then.keep_daily),
    )  # fmt: skip
    if (then.key, then.cluster_id) == (now.key, now.cluster_id) and then.place != now.place:
        taken = replace(
            taken, place=then.place, place_id=then.place_id, node_key_id=then.node_key_id, environment=then.environment,
            spared_ms=now.since_ms + _LEAVING_MS,
        )  # fmt: skip
    result.set_backup_settings(taken)


def _note_former_lineage(result: InstallationObjects, theirs: InstallationObjects) -> None:
    """Let the present agents obey the restored cluster, although another cluster's snapshot changes its lineage."""
    now = result.get(NAMESPACE_KEY)
    then = theirs.get(NAMESPACE_KEY)
    if now is None or then is None or now.metadata.uid == then.metadata.uid:
        return
    key = facts.former_lineage_key(now.metadata.uid)
    revision = result.keys[NAMESPACE_KEY].mod_revision
    result.keys[key] = KeyValue(key=key, create_revision=revision, mod_revision=revision, version=1)


def _restore_namespace(result: InstallationObjects, theirs: InstallationObjects, kept_annotations: set[str]) -> None:
    """Let kube-system return, except for the annotations with settings. If it cannot be read here, all of it stays."""
    now, then = result.get(NAMESPACE_KEY), theirs.get(NAMESPACE_KEY)
    if NAMESPACE_KEY in theirs.keys and (NAMESPACE_KEY not in result.keys or None not in (now, then)):
        result.keys[NAMESPACE_KEY] = theirs.keys[NAMESPACE_KEY]
    if now is None or then is None:
        return
    if (merged := with_present_settings(then, now, kept_annotations)) != then:
        result.put(NAMESPACE_KEY, merged)


def with_present_settings(saved: Any, present: Any, names: Collection[str] = KEPT_ANNOTATIONS) -> Any:
    """Return a copy of the saved namespace kube-system that has the present values of these annotations."""
    merged = copy.deepcopy(saved)
    for name in names:
        merged.metadata.annotations.pop(name, None)
        if name in present.metadata.annotations:
            merged.metadata.annotations[name] = present.metadata.annotations[name]
    return merged


def _auth(present: Auth, saved: Auth, *, with_settings: bool) -> Auth:
    """Choose the users and roles of the etcd API. A cluster that never had any has revoked none."""
    if present.revision == 1 and not present.enabled:
        return saved
    if not with_settings:
        return present
    users = [replace(now, roles=then.roles) if (then := saved.user(now.name)) else now for now in present.users]
    roles = {role.name: role for role in (*present.roles, *saved.roles)}
    taken = Auth()
    is_enabled = saved.enabled and any(one.name == "root" for one in users)  # only root could turn it off again
    token_key = present.token_key or saved.token_key
    taken.load(is_enabled, max(present.revision, saved.revision) + 1, token_key, users, list(roles.values()))
    return taken


def for_new_cluster(
    installation: Installation, encryption: Encryption | None = None, named: BackupSettings | None = None
) -> Installation:
    """Keep a new cluster from writing to a backup location before its owner has named that location.

    Args:
        named: the location that the cluster is restored from. It replaces another one in the settings.
    """
    result = InstallationObjects(installation.keys, encryption)
    if (settings := result.backup_settings()) is not None:
        if named is not None and named.place_id != settings.place_id:
            settings = replace(
                settings, place=named.place, place_id=named.place_id, key=named.key, environment=named.environment
            )
        result.set_backup_settings(
            replace(settings, cluster_id=settings.cluster_id or f"{installation.cluster_id:016x}")
        )
    return replace(installation, keys=result.keys)
