"""What a restore does with each key that Quarterdeck writes for itself.

The settings of the installation are in the same store as the user's objects. Invariant: a restore rewinds only the
user's state. Every kind of restore asks this table, and ``recovery.installation`` carries it out.

A key without a row belongs to the user. The product's own keys and objects always have a row; tests check that.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import Final

from controlplane.store.restores import RESTORES_KEY

__all__ = ["INSTALLATION_PREFIXES", "STORED_FACTS", "KeyClass", "StoredFact", "fact_of", "former_lineage_key"]


class KeyClass(Enum):
    #: The key gets its value from the snapshot.
    USER = "user"
    #: The key keeps its present value.
    INSTALLATION = "installation"
    #: The program that wrote the key writes it again after the restore.
    DERIVED = "derived"


@dataclass(frozen=True, slots=True)
class StoredFact:
    """One row of the table.

    Attributes:
        name: the name in messages.
        keys: whole keys, and prefixes, which end with ``/`` or ``-``.
        is_busy: the cluster changes it all the time, so a difference from a snapshot is not reported.
        is_dropped: a restore deletes this derived fact, because its old value would mislead readers.
        lease_s: the longest life of the keys' leases.
    """

    name: str
    key_class: KeyClass
    keys: tuple[bytes, ...]
    is_busy: bool = False
    is_dropped: bool = False
    lease_s: int = 120


def _own(*names: str) -> tuple[bytes, ...]:
    return tuple(f"/quarterdeck/{name}".encode() for name in names)


def _objects(*names: str) -> tuple[bytes, ...]:
    return tuple(f"/registry/{name}".encode() for name in names)


_USER, _KEPT, _DERIVED = KeyClass.USER, KeyClass.INSTALLATION, KeyClass.DERIVED
_BACKUPS: Final = "backup.quarterdeck.dev"
_BACKUP_KINDS: Final = ("volumebackups", "objectbackups")

BACKUP_SETTINGS: Final = StoredFact("backup settings", _KEPT, _objects("secrets/kube-system/quarterdeck-backup"))
BACKUP_STATUS: Final = StoredFact(
    "backup status", _KEPT, _objects("configmaps/kube-system/quarterdeck-backup"), is_busy=True
)
BACKUP_KINDS: Final = StoredFact(
    "kinds of backups",
    _KEPT,
    _objects(*(f"apiextensions.k8s.io/customresourcedefinitions/{kind}.{_BACKUPS}" for kind in _BACKUP_KINDS)),
    is_busy=True,
)
API_ADDRESS: Final = StoredFact("API address", _KEPT, _own("api-address"))
ADDRESSES: Final = StoredFact("other addresses", _KEPT, _own("addresses/"))
#: Only the annotations with the rebalancer's setting and the addresses stay. The rest of the object returns.
SYSTEM_NAMESPACE: Final = StoredFact("settings in kube-system", _KEPT, _objects("namespaces/kube-system"), is_busy=True)
#: A Node describes a machine as it is now. Upgrades and rotations take their list of machines from the Nodes.
NODES: Final = StoredFact("nodes", _KEPT, _objects("minions/", "nodes/"), is_busy=True)
NODE_RECORDS: Final = StoredFact(
    "records of nodes", _KEPT, _objects("csinodes/", "leases/kube-node-lease/"), is_busy=True
)
POD_RANGES: Final = StoredFact("pod ranges", _KEPT, _own("podcidrs/"))
#: The lineages that another cluster's snapshot has replaced. Their agents still belong to this installation.
FORMER_LINEAGES: Final = StoredFact("former lineages", _KEPT, _own("former-lineages/"), is_busy=True)
#: Each restore raises this count.
RESTORES: Final = StoredFact("count of restores", _KEPT, (RESTORES_KEY,), is_busy=True)
#: The encryption keys that the replicas had last; see ``replica.encryption_keys``.
ENCRYPTION_RECORD: Final = StoredFact("record of encryption keys", _KEPT, _own("encryption"), is_busy=True)
#: The value that a restore with ``--allow-unreadable`` gives that record.
ALLOWS_UNREADABLE: Final = b"allow-unreadable"

#: Without this key, a replica of 0.9.0 or earlier allows users everything. These releases set it to 1.
ROLES_KEY: Final = b"/quarterdeck/roles"
#: Its value once a later release has led, so that the state relies on no security hole; see ``qd.old_access``.
HOLES_CLOSED: Final = b"2"

STORED_FACTS: Final = (
    ENCRYPTION_RECORD,
    BACKUP_SETTINGS,
    BACKUP_STATUS,
    BACKUP_KINDS,
    API_ADDRESS,
    ADDRESSES,
    SYSTEM_NAMESPACE,
    NODES,
    NODE_RECORDS,
    POD_RANGES,
    FORMER_LINEAGES,
    RESTORES,
    StoredFact("undo records", _KEPT, _objects("secrets/kube-system/quarterdeck-undo-")),
    StoredFact("name of the archive", _KEPT, _own("founding"), is_busy=True),
    StoredFact("revocations", _KEPT, _own("revoked/")),
    # Replicas of 0.9.0 and earlier allow users everything without this key, or with this binding.
    StoredFact("enforcement of roles", _KEPT, _own("roles"), is_busy=True),
    StoredFact("open access", _DERIVED, _objects("clusterrolebindings/users-may-do-everything"), is_dropped=True),
    StoredFact("token signing keys", _KEPT, _own("token-keys/", "token-generation")),
    StoredFact("token algorithm", _KEPT, _own("token-algorithm")),
    StoredFact("front-proxy key", _KEPT, _own("front-proxy")),
    StoredFact(
        "join tokens",
        _KEPT,
        (*_own("join-tokens/", "lost-machines/"), *_objects("secrets/kube-system/bootstrap-token-")),
        lease_s=30 * 86_400,
    ),
    StoredFact("reserved names", _KEPT, _own("join-names/"), is_busy=True),
    StoredFact(
        "published CAs and endpoints",
        _KEPT,
        _objects(
            "configmaps/kube-public/cluster-info",
            "configmaps/kube-system/extension-apiserver-authentication",
            "configmaps/kube-system/kubeadm-config",
            "configmaps/kube-system/kubelet-config",
        ),
        is_busy=True,
    ),
    StoredFact("replicas on etcd", _KEPT, _own("members/"), is_busy=True),
    StoredFact("unfinished maintenance", _KEPT, _own("upgrade/")),
    StoredFact("cloud machines", _KEPT, _objects("configmaps/kube-system/cloud-provider-status"), is_busy=True),
    StoredFact("timeline", _KEPT, _own("timeline/"), is_busy=True),
    # The switch to the restored state ends the term of the leader, and the maintenance that made the switch.
    StoredFact("leader records", _DERIVED, _own("leader", "manager"), is_dropped=True),
    StoredFact("maintenance lock", _DERIVED, _own("upgrade"), is_dropped=True),
    StoredFact("findings", _DERIVED, _own("findings/"), is_dropped=True),
    StoredFact("quarantined objects", _DERIVED, _own("quarantine"), is_dropped=True),
    # A recovery chooses the backups of volumes from the restored list. The backup location then corrects the list.
    StoredFact("list of backups", _DERIVED, _objects(*(f"{_BACKUPS}/{kind}/" for kind in _BACKUP_KINDS))),
    StoredFact(
        "published by controllers",
        _DERIVED,
        _objects(
            "leases/kube-system/",
            "services/endpoints/default/kubernetes",
            "endpointslices/default/kubernetes",
            *(f"configmaps/{name}/kube-root-ca.crt" for name in ("kube-system", "kube-public", "kube-node-lease")),
        ),
    ),
    StoredFact(
        "bookkeeping on etcd",
        _DERIVED,
        (*_own("replicas/", "requests/", "store/", "term", "restored"), *_objects("quarterdeck.tick")),
    ),
    # These keys describe the user's objects, so they must be of the same moment.
    StoredFact("allocated addresses and quotas", _USER, _own("ips/", "nodeports/", "quota-charges/")),
    StoredFact("format of the objects", _USER, _own("layout", "rules/")),
    StoredFact("defaults that were created", _USER, _own("storage-class", "ingress-class")),
    StoredFact(
        "default objects, which users may change",
        _USER,
        _objects(
            *("clusterroles/", "clusterrolebindings/", "roles/", "rolebindings/", "serviceaccounts/", "namespaces/"),
            *("storageclasses/", "ingressclasses/", "priorityclasses/", "flowschemas/", "prioritylevelconfigurations/"),
            *("services/specs/default/kubernetes", "servicecidrs/", "ipaddresses/", "events/"),
            "apiregistration.k8s.io/apiservices/",
        ),
    ),
)

INSTALLATION_PREFIXES: Final = tuple(key for fact in STORED_FACTS if fact.key_class is _KEPT for key in fact.keys)
_WHOLE: Final = {key: fact for fact in STORED_FACTS for key in fact.keys}
_PREFIXES: Final = tuple(key for key in _WHOLE if key.endswith((b"/", b"-")))


def former_lineage_key(uid: str) -> bytes:
    return FORMER_LINEAGES.keys[0] + uid.encode()


def fact_of(key: bytes) -> StoredFact | None:
    """Return the row of a key. A row for the whole key counts before a row for its prefix."""
    return _WHOLE.get(key) or next((_WHOLE[prefix] for prefix in _PREFIXES if key.startswith(prefix)), None)
