"""The loss of a namespace with its data, and its restore from a backup.

Invariant: the fault deletes only in a cluster whose folder has the file :data:`DISPOSABLE`, and only after the backup
has succeeded.
"""

from __future__ import annotations

import math
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final

from chaos.cluster.cluster import TestCluster
from chaos.cluster.commands import run_qd
from chaos.cluster.undo import JSON, DeviationError, FaultError, Injection, Undo
from chaos.faults.fault import Fault
from chaos.parameters import NAME, Parameter, Text, checked
from controlplane.base.rand import Rand
from controlplane.client import NotFoundError
from controlplane.client.http_client import HttpClient
from controlplane.kube.encoding.values import at
from controlplane.qd.cli_common.kinds import discover

__all__ = ["DISPOSABLE", "FAULTS", "NO_RESTIC"]

#: A file that marks the folder of a cluster whose data may be deleted.
DISPOSABLE: Final = "disposable"
NO_RESTIC: Final = "restic is not installed"
#: These namespaces cannot be deleted, so the fault deletes their contents.
_PERMANENT: Final = ("default",)
#: The cluster itself creates the objects of these kinds, and these single objects.
_KEPT_KINDS: Final = (
    "Event",
    "Endpoints",
    "EndpointSlice",
    "PodMetrics",
    "Binding",
    "LocalSubjectAccessReview",
    "Backup",
)
_KEPT: Final = (("Service", "kubernetes"), ("ServiceAccount", "default"), ("ConfigMap", "kube-root-ca.crt"))
_DELETED_S: Final = 120.0
_POLL_S: Final = 0.25
#: The time in which changes of objects reach the backup.
_ARCHIVED_S: Final = 1.0


class RestoreNamespace(Fault):
    """A namespace is backed up, deleted with the data of its volumes, and restored."""

    name = "restore-namespace"
    doc = "back up a namespace, delete it with its volumes, and restore it; only in the cluster of `qd chaos app`"
    target = ""
    params: Mapping[str, Parameter] = {
        "namespace": Text("name of the namespace", NAME, "the name of a namespace", is_required=True)
    }

    def missing(self, cluster: TestCluster) -> str | None:
        if not (cluster.driver.root / DISPOSABLE).exists():
            return "it deletes data, so it needs the temporary cluster of `qd chaos app`"
        return None if shutil.which("restic") else NO_RESTIC

    def plan(self, cluster: TestCluster, targets: Sequence[str], params: Mapping[str, JSON], rand: Rand) -> Injection:
        namespace = checked(self.name, params, self.params)["namespace"]
        says = f"back up the namespace {namespace}, delete it, and restore it"
        return Injection(self.name, (), {"namespace": namespace}, (), quorum_lost=False, says=says, excused=("*",))

    async def inject(self, cluster: TestCluster, injection: Injection) -> Mapping[str, JSON]:
        namespace, clock = injection.args["namespace"], cluster.clock
        place = cluster.driver.root.absolute() / "backups"
        if not place.exists():
            place.mkdir(mode=0o700)
            if why := await _qd(cluster, "backup", "enable", str(place)):
                raise FaultError(why)
        if why := await _qd(cluster, "backup", "now"):
            raise DeviationError(why)
        saved_s = math.ceil(clock.wall_ms() / 1000)
        await clock.sleep(saved_s - clock.wall_ms() / 1000 + _ARCHIVED_S)
        cluster.say(f"deleting the namespace {namespace}")
        async with HttpClient(cluster.driver.spec.endpoints, cluster.driver.credentials()) as http:
            await _delete(cluster, http, namespace)
        cluster.say(f"qd backup restore -n {namespace}")
        began_s, moment = clock.monotonic(), f"{datetime.fromtimestamp(saved_s, UTC):%Y-%m-%dT%H:%M:%SZ}"
        if why := await _qd(cluster, "backup", "restore", "-n", namespace, "--to-time", moment, "--yes"):
            raise DeviationError(why)
        return {"restore_s": round(clock.monotonic() - began_s, 3)}

    async def undo(self, cluster: TestCluster, undo: Undo) -> None:
        """This fault needs no undo: its cluster is removed after the run."""


async def _delete(cluster: TestCluster, http: HttpClient, namespace: str) -> None:
    """Delete a namespace or its contents. Wait until they are gone, with the volumes that go with their claims."""
    lists = [
        f"{'/apis' if '/' in info.api_version else '/api'}/{info.api_version}/namespaces/{namespace}/{info.resource}"
        for info in await discover(http)
        if info.namespaced and info.kind not in _KEPT_KINDS
    ]
    deadline_s = cluster.clock.monotonic() + _DELETED_S
    while True:
        if namespace in _PERMANENT:
            found = {path: await _contents(http, path) for path in lists}
            lists = [path for path in lists if found[path] or path.endswith("/pods")]
            objects = {f"{path}/{one['metadata']['name']}": one for path in lists for one in found[path]}
        else:
            named = await http.ask("GET", "/api/v1/namespaces", {"fieldSelector": f"metadata.name={namespace}"})
            objects = {f"/api/v1/namespaces/{namespace}": one for one in named["items"]}
        for path in (path for path, one in objects.items() if not at(one, "metadata", "deletionTimestamp")):
            with suppress(NotFoundError):  # the object went with its owner
                await http.ask("DELETE", path, is_repeatable=True)
        left = [*objects, *await _doomed_volumes(http, namespace)]
        if not left:
            return
        if cluster.clock.monotonic() > deadline_s:
            raise DeviationError(f"not deleted within {_DELETED_S:g} s, perhaps because of a finalizer: {left[0]}")
        await cluster.clock.sleep(_POLL_S)


async def _contents(http: HttpClient, path: str) -> list[Any]:
    listed = await http.ask("GET", path)
    return [
        one for one in listed["items"] if (listed["kind"].removesuffix("List"), one["metadata"]["name"]) not in _KEPT
    ]


async def _doomed_volumes(http: HttpClient, namespace: str) -> list[str]:
    return [
        f"volume {one['metadata']['name']}"
        for one in (await http.ask("GET", "/api/v1/persistentvolumes"))["items"]
        if at(one, "spec", "claimRef", "namespace") == namespace
        and at(one, "spec", "persistentVolumeReclaimPolicy") == "Delete"
    ]


async def _qd(cluster: TestCluster, *words: str) -> str:
    """Run a command of ``qd`` on the cluster. Return an empty string, or the end of its output if it failed."""
    admin = cluster.driver.pki.admin.absolute()
    options = [f"--endpoints={','.join(cluster.driver.spec.endpoints)}"]
    options += [f"--ca={admin.ca}", f"--cert={admin.cert}", f"--key={admin.key}"]
    return await run_qd(cluster.driver, *words, options=options)


FAULTS: Final[tuple[Fault, ...]] = (RestoreNamespace(),)
