"""Writes to a cluster and reads back what it has acknowledged. It uses curl and the machines' disks, but not ``qd``."""

from __future__ import annotations

import base64
import json
from collections.abc import AsyncIterator
from http import HTTPStatus
from itertools import count
from typing import Any, Final

from chaos.cluster.cluster import run_in_thread
from chaos.cluster.undo import FaultError
from chaos.owner.breakable import QUOTA_BYTES, BreakableCluster
from chaos.owner.repair_rules import RepairObservation
from chaos.workload.fleet import ROWS_PORT
from controlplane.qd.machine.settings import pki_of

__all__ = ["Witness"]

_NAMESPACE: Final = "/api/v1/namespaces/default"
_SECRETS: Final = f"{_NAMESPACE}/secrets"
#: The value of every Secret. With encryption, no replica's file may contain it.
_VALUE: Final = b"made-up-value-of-the-owner"
_FILLER_BYTES: Final = 500_000
_REQUEST_S, _ARCHIVE_S = 3, 30.0


class Witness:
    """A client of the API and of the pods with volumes. It remembers every acknowledged Secret and row."""

    def __init__(self, cluster: BreakableCluster) -> None:
        self._cluster, self._site = cluster, cluster.site
        self._numbers = count()
        self._secrets = set[str]()
        self._rows = {node: set[str]() for node in cluster.claims}
        self._pods = dict[str, set[int]]()
        #: The nodes whose disks a breakage has erased.
        self.erased = set[str]()
        #: What did not answer or accept a write during the last observation.
        self.defects = list[str]()

    def note_serving_pods(self) -> None:
        """From now on, expect the pods that run now to keep running."""
        self._pods = {node: self._cluster.pods(node) for node in self._cluster.claims}

    async def observe(self, after: str, *, check_passes: bool) -> RepairObservation:
        """Read everything back. Then write a Secret through each replica, and a row to each volume."""
        claims = self._cluster.claims
        self.defects = []
        uid, missing = "", set[str]()
        for replica in self._cluster.replicas:
            if (found := await self._read(replica)) is None:
                self.defects.append(f"{replica} does not answer")
                continue
            uid = found[0]
            missing |= self._secrets - found[1]
            if not await self._write(replica):
                self.defects.append(f"{replica} accepts no write")
        incomplete = [claim for node, claim in claims.items() if await self._lacks_rows(node)]
        ended = [claims[node] for node, groups in self._pods.items() if not groups <= self._cluster.pods(node)]
        erased = [claims[node] for node in self.erased if node in claims]
        return RepairObservation(after, check_passes, uid, *map(frozenset, (missing, ended, incomplete, erased)))

    async def fill_store(self) -> None:
        """Write large Secrets until the store refuses one."""
        for _ in range(10 * QUOTA_BYTES // _FILLER_BYTES):
            if not await self._write(self._cluster.replicas[0], filler="x" * _FILLER_BYTES):
                return
        raise FaultError("the store accepts ten times its quota")

    async def missing_protections(self) -> AsyncIterator[str]:
        """Yield the protections that do not work. The cluster must be healthy."""
        cluster, archived_ns = self._cluster, self._archived_ns()
        for replica in cluster.replicas:
            await self._write(replica)
            if (await self._request(replica, _SECRETS, is_anonymous=True))[0] == HTTPStatus.OK:
                yield f"{replica} shows Secrets to an anonymous client"
            logs = [path.read_bytes() for path in cluster.replica_dir(replica).glob("wal/*")]
            if cluster.is_encrypted and any(_VALUE in log or base64.b64encode(_VALUE) in log for log in logs):
                yield f"the log of {replica} has a Secret in plain text"
        async for _ in self._site.attempts(0.2, _ARCHIVE_S):
            if self._archived_ns() > archived_ns:
                return
        yield "no archive gets new writes"

    def _archived_ns(self) -> int:
        """Return the time of the last change of a folder in any archive."""
        return max(
            (one.stat().st_mtime_ns for top in self._cluster.archive_dirs() for one in top.glob("**")), default=0
        )

    async def _read(self, replica: str) -> tuple[str, set[str]] | None:
        """Return the cluster's uid, and the names of the intact Secrets. None: the replica does not answer."""
        status, namespace = await self._request(replica, _NAMESPACE)
        if status != HTTPStatus.OK:
            return None
        status, secrets = await self._request(replica, _SECRETS)
        if status != HTTPStatus.OK:
            return None
        value = base64.b64encode(_VALUE).decode()
        intact = [one for one in json.loads(secrets)["items"] if one.get("data", {}).get("value") == value]
        return json.loads(namespace)["metadata"]["uid"], {one["metadata"]["name"] for one in intact}

    async def _write(self, replica: str, filler: str = "") -> bool:
        name = f"secret-{next(self._numbers)}"
        secret = {"metadata": {"name": name}, "stringData": {"value": _VALUE.decode(), "filler": filler}}
        status, _ = await self._request(replica, _SECRETS, body={"apiVersion": "v1", "kind": "Secret", **secret})
        if status == HTTPStatus.CREATED:
            self._secrets.add(name)
        return status == HTTPStatus.CREATED

    async def _lacks_rows(self, node: str) -> bool:
        """Whether a volume lacks an acknowledged row. If its pod does not answer, search the disk."""
        machine, row = self._cluster.machine_of(node), str(next(self._numbers))
        url = f"http://{self._site.machines.hosts.address(machine)}:{ROWS_PORT}/"
        if (await self._curl(machine, url + row))[0] == HTTPStatus.OK:
            self._rows[node].add(row)
        status, stored = await self._curl(machine, url)
        if status != HTTPStatus.OK:
            stored = "".join(path.read_text() for path in self._cluster.node_dir(node).glob("volumes/**/rows"))
            if node not in self.erased:
                self.defects.append(f"the pod of {self._cluster.claims[node]} does not serve")
        return not self._rows[node] <= set(stored.split())

    async def _request(
        self, replica: str, path: str, *, body: Any = None, is_anonymous: bool = False
    ) -> tuple[int, str]:
        machine = self._cluster.machine_of(replica)
        admin = pki_of(self._site.disk(machine)).admin
        options = ["--cacert", str(admin.ca)]
        if not is_anonymous:
            options += ["--cert", str(admin.cert), "--key", str(admin.key)]
        if body is not None:
            file = self._site.machines.folder / "request.json"
            file.write_text(json.dumps(body))
            options += ["--header", "Content-Type: application/json", "--data-binary", f"@{file}"]
        return await self._curl(machine, f"https://{self._cluster.endpoint(replica)}{path}", *options)

    async def _curl(self, machine: str, url: str, *options: str) -> tuple[int, str]:
        """Return the status and the body. The status is 0 without a complete answer."""
        file = self._site.machines.folder / "answer"
        file.write_text("")
        quiet = f"--silent --noproxy * --max-time {_REQUEST_S} --write-out %{{http_code}} --output".split()
        done = await run_in_thread(self._site.machines.ask, machine, "curl", *quiet, str(file), *options, url)
        return (0, "") if done.returncode else (int(done.stdout), file.read_text())
