"""The names that a local cluster creates in its folder, for ``base.files.own_files``. Machines share some tables.

A new file below a cluster's folder needs an entry here. Otherwise ``qd local down --destroy`` leaves it behind.
"""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Final

from controlplane.base.agent_state.own_files import AGENT_FILES
from controlplane.base.files.own_files import OwnNames, a_directory, a_file, files
from controlplane.base.files.presence import exists
from controlplane.qd.local_cluster.spec import ARCHIVE, ClusterSpec

_PAIR: Final[OwnNames] = {r".+\.(crt|key|crt\.served)|\..+\.crt\.pending": a_file}
PKI_FILES: Final[OwnNames] = {
    "members|nodes|users": _PAIR,
    r"(ca|admin)\.(crt|key)|ca\.crt\.(crl|revoked)|\.(ca|admin)\.crt\.pending": a_file,
    **files("backup.key", "ca-successors", "next-authority.key", "rejoined-with"),
    **files("retired-authorities.pem", "rotation.json"),
}

_REPLICA_DATA: Final[OwnNames] = {
    "wal": {r"[0-9a-f]{16}\.wal(\..+)?": a_file},
    "snapshots": {r"[0-9a-f]{16}-[-0-9a-f]+\.(snap|snap\.corrupt|part)|saving\.tmp": a_file},
    r"(backup|recovery|move-.+)\.tmp": a_directory,
    r"(founding|first-epochs)(\.tmp)?": a_file,
    r"(recovery|restored-from|store)\.json": a_file,
    **files("CORRUPT", "LOCK", "etcd-revision", "installation.qdsnap", "reserve", "superseded", "timeline.v1"),
}
_OWN_REPLICA: Final[OwnNames] = {"before-(recovery|move)-.+": _REPLICA_DATA, **_REPLICA_DATA}
REPLICA_FILES: Final[OwnNames] = {"before-rejoin-[0-9]+": {**_OWN_REPLICA, "pki": PKI_FILES}, **_OWN_REPLICA}
ETCD_FILES: Final[OwnNames] = {"member": a_directory}


def is_automatic(snapshot: Path) -> bool:
    """Whether a replica wrote a snapshot or its manifest by itself, and not ``qd snapshot save``. A snapshot with a
    damaged manifest may be a user's."""
    manifest = snapshot.with_name(f"{snapshot.name.removesuffix('.json')}.json")
    try:
        return a_file(snapshot) and json.loads(manifest.read_bytes())["saved_by"] != "qd"
    except FileNotFoundError:  # the snapshot was never published, or its removal was interrupted
        return a_file(snapshot)
    except ValueError, KeyError, TypeError:
        return False


#: The name of a cluster's folder in an archive; see ``recovery.names``.
ARCHIVED_CLUSTER: Final = "[0-9a-f]{16}(-[0-9a-f]{16})?"
ARCHIVED_SNAPSHOT: Final = r"[0-9a-f]{16}-[-0-9a-f]+\.qdsnap(\.age)?(\.json)?"
ARCHIVE_FILES: Final[OwnNames] = {
    ARCHIVED_CLUSTER: {
        "log|ends": {r"[0-9a-f]{16}-[-0-9a-f]+\.(qdlog|qdpack)(\.age)?": a_file},
        "snapshots": {ARCHIVED_SNAPSHOT: is_automatic},
    }
}


def is_location_of_fault(path: Path) -> bool:
    """Whether an entry is a backup location, or still empty. A fault may have renamed the location's marker."""
    return path.is_dir(follow_symlinks=False) and (any(path.glob("place.json*")) or not any(path.iterdir()))


_RUN: Final = r"[0-9]{8}T[0-9]{6}\.[0-9]{6}Z-.+"
_REPORT: Final[OwnNames] = {
    "logs": {r".+\.log": a_file},
    "stateful|prometheus-[0-9a-z_]{8}": a_directory,
    r".+-[0-9]+\.(qdsnap|db)|m[0-9]+(-.+)?\.log": a_file,
    r"(experiment|journal|proof|report)\.json": a_file,
    **files("advice.patch.yaml", "history.jsonl", "junit.xml", "report.html", "transcript.txt"),
}
_CHAOS: Final[OwnNames] = {
    _RUN: {_RUN: _REPORT, **_REPORT},
    "backups": is_location_of_fault,
    "generators|hogs|links": {r".+\.(json|log|order|stats|tally)": a_file},
    "releases": {r"[0-9]+\.[0-9]+\.[0-9]+": a_directory},
    r"(flipped|torn)-r[0-9]+(\.kept|\.tmp)?": a_file,
    **files("lock", "undo.json", "watchdog.log"),
}
_RUNS: Final[OwnNames] = {"chaos": _CHAOS, "lock": a_file, r"seed-[0-9]+\.yaml": a_file}
#: The reports of chaos runs, which a folder may also have without a cluster.
CHAOS_FILES: Final[OwnNames] = {
    "chaos": _CHAOS,
    "app|machines": _RUNS,
    "remote": {".+-[0-9]+": _RUNS},
    "restores": {"[0-9]+": _RUNS},
}

_MEMBERS: Final[OwnNames] = {
    r"r[0-9]+(-old-[0-9]+|\.(kept|back|back\.new|mount))?": REPLICA_FILES,
    r"r[0-9]+\.disk(\.new)?": a_file,  # the image of a chaos fault's small disk
    "etcd-[0-9]+(-old-[0-9]+)?": ETCD_FILES,
}
_CONTAINERD: Final[OwnNames] = {
    "addresses|networks|opt|root|state": a_directory,
    **files("config.toml", "cri.sock", "image.tar", "tt.sock"),
}
_PROMETHEUS: Final[OwnNames] = {
    "data": a_directory,
    r"prometheus\.(yml|crt|key)": a_file,
    **files("alerts.yml", "ca.crt", "dashboard.json"),
}


def cloud_settings(spec: ClusterSpec) -> str:
    """Return the text of ``cloud.yaml`` until a user changes it."""
    return f"loadBalancers: {spec.load_balancers}\ninstances: cluster.json\n"


def has_run_prometheus(root: Path) -> bool:
    """Whether ``qd prometheus --run`` has taken the subfolder ``prometheus``."""
    return exists(root / "logs" / "prometheus.log")


def cluster_files(root: Path, spec: ClusterSpec) -> OwnNames:
    """Return the names of a cluster's data, without its archive and :data:`CHAOS_FILES`. The specification comes
    last, so that an interrupted removal can be repeated."""
    names = "|".join(("r[0-9]+", "node-[0-9]+", "etcd-[0-9]+", "native", "prometheus", *map(re.escape, spec.fixtures)))
    return {
        "nodes": {"node-[0-9]+": AGENT_FILES},
        "replicas|etcd|before-restore-[0-9]+": _MEMBERS,
        "containerd": _CONTAINERD if spec.has_images else {},
        "prometheus": _PROMETHEUS if has_run_prometheus(root) else {},
        "pki": PKI_FILES if spec.tls else {},
        "kubelets": {"kubelet-[0-9]+": a_directory},
        "policies": {r"node-[0-9]+\.json": Path.is_symlink},
        "clocks": {rf"({names})\.(clock|monotonic|until-started)": a_file},
        "relay": {"faults": {r".+\.json": a_file}, **files("links.json", "stats.json")},
        "example-agent|images|snapshots": {},  # only users put files there
        "run": {rf"({names})\.(json|faults|failpoints)": a_file, **files("members-complete", "relay-headless")},
        "logs": {rf"({names})\.log(\.1)?": a_file},
        r"cloud\.yaml": lambda path: a_file(path) and path.read_bytes() == cloud_settings(spec).encode(),
        **files("has-example", "kubeconfig", "old-access.json", "shared", "cluster.json"),
    }


def archive_files(spec: ClusterSpec) -> OwnNames:
    """Return the names of the default archive. An archive whose location the user has chosen outlives the cluster."""
    return {ARCHIVE: ARCHIVE_FILES} if spec.archive == ARCHIVE else {}
