"""Proves that the objects in a place can be restored. The leader runs this as ``python -m controlplane.local.trial``.

The process replays the newest backup, which compares the state hash after each entry with the cluster's. It then starts
a replica on the result, and compares every key that the replica serves. The replica has its own certificate authority
and listens on loopback, so neither agents nor other users can use it. The process prints JSON, or ends with a message.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code, CorruptStateError, QuarterdeckError, StatusError
from controlplane.base.processes.tether import TetheredProgram, tethered
from controlplane.base.rand import SystemRand
from controlplane.base.security.identity import member
from controlplane.client import EtcdClient
from controlplane.kube.backups import BackupSettings
from controlplane.local.environment import environment
from controlplane.local.pki import Pki
from controlplane.local.ports import free_port
from controlplane.pb.etcd import rpc_pb2
from controlplane.raft.config import MemberConfig
from controlplane.recovery.names import ClusterName, RestoreTarget
from controlplane.recovery.place import BackupPlace, keys_of
from controlplane.recovery.place_archive import TRIAL_VARIABLE
from controlplane.recovery.point_in_time import restore_state
from controlplane.recovery.repository import Repository
from controlplane.recovery.restore import restore_member
from controlplane.recovery.snapshot_file import contents
from controlplane.store.key_classes import BACKUP_SETTINGS, RESTORES, fact_of
from controlplane.transport.tls import Reloader

_NAME: Final = "trial"
_START_S: Final = 300.0
_PAGE: Final = 200
_NICE: Final = 10


async def try_restore(task: dict[str, Any]) -> dict[str, Any]:
    """Return what was restored. Raises QuarterdeckError or OSError if the trial fails."""
    settings, scratch = BackupSettings.from_json(task["settings"]), Path(task["scratch"])
    cluster = ClusterName.parse(task["cluster"])
    assert cluster is not None
    place = BackupPlace(settings, scratch)
    place.cluster_keys(f"{cluster.cluster_id:016x}")  # a restore needs this file, too
    state = restore_state(Repository(place, cluster, keys_of(settings)), RestoreTarget(), scratch)
    if state.notes:
        raise CorruptStateError(state.notes[0])
    if state.revision < task["revision"]:
        raise CorruptStateError(f"the backup ends at revision {state.revision}, but the cluster had {task['revision']}")
    await _serve_and_compare(state.path, scratch, task["encryption"])
    return {
        "revision": state.revision,
        "time_ms": state.time_ms,
        "keys": state.keys,
        "hash": state.state_hash,
    }


async def _serve_and_compare(snapshot: Path, scratch: Path, encryption: str) -> None:
    me = MemberConfig(_NAME, *(f"127.0.0.1:{free_port()}" for _ in range(3)))
    token, data_dir = SystemRand().token(8).hex(), scratch / f"replica-{os.getpid()}"
    revision = restore_member(snapshot, data_dir, name=_NAME, members=(me,), cluster_token=token).revision
    pki = Pki.create(scratch / f"pki-{os.getpid()}")
    tls = pki.ensure(member(_NAME), [_NAME, "localhost", "127.0.0.1"])
    argv = [
        sys.executable, "-m", "controlplane", "--name", _NAME, "--data-dir", str(data_dir), "--cluster-token", token,
        "--initial-cluster", f"{_NAME}={me.peer}@{me.client}@{me.metrics}", "--controllers=", "--no-scheduler",
        "--tls-ca", str(tls.ca), "--tls-cert", str(tls.cert), "--tls-key", str(tls.key), "--log-level", "error",
        *(["--encryption-provider-config", encryption] if encryption else []),
    ]  # fmt: skip
    client = EtcdClient([me.client], credentials=Reloader(pki.admin), clock=SystemClock(), rand=SystemRand())
    async with tethered(argv, env=environment()) as replica, client:
        served = await _served(client, replica, revision)
    saved = {kv.key: hash(kv.value) for kv in contents(snapshot)}
    if served is not None and not all(_may_differ(key, served) for key, _ in saved.items() ^ served.items()):
        raise CorruptStateError("the temporary control plane serves other keys than the backup has")


def _may_differ(key: bytes, served: Mapping[bytes, int]) -> bool:
    """A restore counts itself, ties the settings of backups to the old cluster, and drops keys that would mislead."""
    fact = fact_of(key)
    return fact in (BACKUP_SETTINGS, RESTORES) if key in served else fact is not None and fact.is_dropped


async def _served(client: EtcdClient, replica: TetheredProgram, revision: int) -> dict[bytes, int] | None:
    """Return the keys with hashes of their values. None if etcd's users are on and forbid reading them."""
    clock, start, found = SystemClock(), b"\0", dict[bytes, int]()
    deadline_s = clock.monotonic() + _START_S
    while True:
        try:
            page = await client.range(rpc_pb2.RangeRequest(key=start, range_end=b"\0", revision=revision, limit=_PAGE))
        except StatusError as error:
            if error.code in (Code.PERMISSION_DENIED, Code.UNAUTHENTICATED):
                return None
            if error.code is not Code.UNAVAILABLE or replica.output.at_eof() or clock.monotonic() > deadline_s:
                why = replica.errors[-1] if replica.errors else error.message
                raise CorruptStateError(f"the temporary control plane does not serve: {why}") from error
            continue
        found |= {kv.key: hash(kv.value) for kv in page.kvs}
        if not page.more:
            return found
        start = page.kvs[-1].key + b"\0"


def main() -> None:
    task = json.loads(os.environ.pop(TRIAL_VARIABLE))
    os.nice(_NICE)
    signal.signal(signal.SIGALRM, lambda *_: sys.exit(f"it did not end within {task['limit_s']:.0f} s"))
    signal.alarm(int(task["limit_s"]))
    try:
        json.dump(asyncio.run(try_restore(task)), sys.stdout)
    except (QuarterdeckError, OSError) as error:
        sys.exit(" ".join(str(error).split()))


if __name__ == "__main__":
    main()
