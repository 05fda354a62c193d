"""Carries out the plan of a restore.

The caller has saved the present objects with ``undo.save_record``. A new plan completes whatever an interruption has
left: an object without its owner, a custom resource without its status, or a held Job.
"""

from __future__ import annotations

import contextlib
import re
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any, Final

from controlplane.api.codec import to_dict
from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.client import (
    AlreadyExistsError,
    ApiClient,
    ApiError,
    ConflictError,
    InvalidError,
    NotFoundError,
    UnavailableError,
)
from controlplane.client.backup_objects import VOLUMES
from controlplane.kube.encoding.jsonpb import to_json
from controlplane.kube.encoding.values import at
from controlplane.recovery.objects import manifests
from controlplane.recovery.objects.plan import (
    REPLACEABLE,
    ObjectPlan,
    ObjectStep,
    find_live,
    is_deleted,
    is_retained,
    lacks_status,
)
from controlplane.recovery.objects.selection import CLAIM, HELD, VOLUME
from controlplane.recovery.resources import ObjectId, restore_field_owners

#: How long a restore waits without progress for a webhook, a deletion or a binding.
WAIT_S: Final = 120.0
#: How long after the last successful write a replica may lack a new definition, or a quota its new limits.
_LAG_S: Final = 5.0
_RETRY_S: Final = 0.2
_LAGGING: Final = re.compile("no matches for kind|exceeded quota|status unknown for quota")
_WEBHOOK_AWAY: Final = re.compile("failed calling webhook|conversion webhook")


class _NotYetError(Exception):
    """A step must wait for the cluster."""


class _BlockedError(Exception):
    """A step would do harm, because an earlier step has failed or the cluster has changed."""


class PlanWriter:
    """Writes the steps of a plan. A refused object does not stop the others. All coroutines raise UnavailableError.

    Args:
        done: called with each step that has succeeded.
        say: called with messages for the user.
    """

    def __init__(
        self,
        client: ApiClient,
        plan: ObjectPlan,
        clock: Clock,
        done: Callable[[ObjectStep], None],
        say: Callable[[str], None],
    ) -> None:
        self._client = client
        self._plan = plan
        self._clock = clock
        self._done = done
        self._say = say
        self._problems = list(plan.problems)
        self._failures: dict[ObjectId, str] = {}
        self._waiting: dict[ObjectId, ObjectStep] = {}
        self._progress_s = clock.monotonic()
        self._dependents: dict[ObjectId, list[ObjectStep]] = defaultdict(list)
        for step in plan.steps:
            for owner in step.owners:
                self._dependents[owner].append(step)

    async def stop_other_versions(self) -> list[ObjectStep]:
        """Scale to zero the workloads with claims that get another template. Return their steps, which start them.

        Call this before files are replaced. A rolling update would start the present version on the restored files,
        which could repeat the migration that the user takes back. Raises ApiError.
        """
        stopped = []
        for step in self._plan.changes:
            which, is_changed = step.which, any(path.startswith("spec.template") for path, _, _ in step.fields)
            if (
                which.kind not in ("Deployment", "StatefulSet")
                or not is_changed
                or not manifests.has_claims(step.saved)
            ):
                continue
            self._say(f"stopping the present version of {which}")
            spec: dict[str, Any] = {"replicas": 0}
            if which.kind == "StatefulSet":
                spec["persistentVolumeClaimRetentionPolicy"] = {"whenScaled": "Retain"}
            await self._client.patch(step.info.as_type, which.name, {"spec": spec}, namespace=which.namespace)
            deadline_s = self._clock.monotonic() + WAIT_S
            while (live := await self._find(step)) is not None and not _starts_no_pods(which, live):
                if self._clock.monotonic() > deadline_s:
                    raise ApiError(Code.ABORTED, f"{which} does not stop; stop its operator, and repeat the command")
                await self._clock.sleep(_RETRY_S)
            stopped.append(step)
        return stopped

    async def write(self, steps: Iterable[ObjectStep]) -> None:
        """Try each step. Those that must wait are left to :meth:`wait`: later steps may start their webhook."""
        self._progress_s = self._clock.monotonic()
        for step in steps:
            await self._attempt(step)

    async def wait(self) -> None:
        """Repeat the waiting steps until they succeed, or none has for :data:`WAIT_S`."""
        is_said = False
        while self._waiting and (idle_s := self._clock.monotonic() - self._progress_s) < WAIT_S:
            if idle_s >= _LAG_S and not is_said:
                first, is_said = next(iter(self._waiting)), True
                self._say(f"waiting up to {WAIT_S:.0f} s for {first}: {self._failures[first]}")
            await self._clock.sleep(_RETRY_S)
            steps, self._waiting = self._waiting, {}
            for which in steps:  # otherwise objects that own each other would wait for each other
                del self._failures[which]
            for step in steps.values():
                await self._attempt(step)
        self._waiting.clear()

    async def verify(self) -> None:
        """Read the written objects again, and wait until claims are bound to their retained volumes."""
        deadline_s = self._clock.monotonic() + WAIT_S
        for step in self._plan.changes:
            # The cluster deletes Jobs and history when they expire.
            may_expire = step.which.kind in ("Job", "ReplicaSet", "ControllerRevision")
            if step.action == "remove" or step.which in self._failures or may_expire:
                continue
            limit_s = deadline_s if step.volume else min(deadline_s, self._clock.monotonic() + _LAG_S)
            while (why := await self._why_not_back(step)) and self._clock.monotonic() < limit_s:
                await self._clock.sleep(_RETRY_S)
            if why:
                self._failures[step.which] = why

    def failures(self) -> list[str]:
        """Return a message about everything that is not back."""
        return [*self._problems, *(f"{which}: {why}" for which, why in self._failures.items())]

    async def _why_not_back(self, step: ObjectStep) -> str:
        if (live := await self._find(step)) is None:
            return "it was deleted after the restore had written it"
        if step.volume and at(to_dict(live), "status", "phase") != "Bound":
            return f"it is not bound to the volume {step.volume}; see the claim's events"
        return ""

    async def _find(self, step: ObjectStep) -> Any | None:
        return await find_live(self._client, step.which, step.info)

    async def _attempt(self, step: ObjectStep) -> None:
        while step.action != "keep":
            try:
                await (self._remove(step) if step.action == "remove" else self._put(step))
                self._progress_s = self._clock.monotonic()
                break
            except UnavailableError:
                raise
            except (ApiError, _NotYetError, _BlockedError) as error:
                is_race = isinstance(error, ConflictError | AlreadyExistsError | NotFoundError)
                if (is_race or _LAGGING.search(str(error))) and self._clock.monotonic() - self._progress_s < _LAG_S:
                    await self._clock.sleep(_RETRY_S)
                    continue
                self._failures[step.which] = error.message if isinstance(error, ApiError) else str(error)
                may_pass = isinstance(error, _NotYetError | ConflictError | AlreadyExistsError)
                if may_pass or self._waiting or _WEBHOOK_AWAY.search(str(error)):  # it may need a waiting object
                    self._waiting[step.which] = step
                return
        self._done(step)

    async def _remove(self, step: ObjectStep, policy: str = "Background") -> None:
        """Delete the object that was planned for, but no later object with its name."""
        which, uid = step.which, step.live_uid
        with contextlib.suppress(NotFoundError, ConflictError):
            if not is_deleted(await self._find(step)):
                await self._client.delete(
                    step.info.as_type, which.name, namespace=which.namespace, uid=uid, propagation_policy=policy
                )
        if (live := await self._find(step)) is not None and live.metadata.uid == uid:
            raise _NotYetError(_being_deleted(live))

    async def _put(self, step: ObjectStep) -> None:
        live = await self._find(step)
        if live is not None and is_deleted(live):
            raise _NotYetError(_being_deleted(live))
        if live is not None and step.action == "replace" and live.metadata.uid == step.live_uid:
            await self._make_room(step)
            live = None
        is_new = live is None
        if live is None:
            live = await self._create(step)
        if lacks_status(step, live) or (is_new and step.which.is_custom):  # a schema may give it a default status
            live = await self._write_status(step, live)
        if HELD in live.metadata.annotations:  # an update would conflict with the controller's answer to the status
            patch = manifests.release_patch(step.saved)
            await self._client.patch(step.info.as_type, step.which.name, patch, namespace=step.which.namespace)
        elif not is_new:
            live = await self._client.update(self._plan.wanted(step, live))
        self._plan.uids[step.which] = live.metadata.uid
        await self._link_dependents(step)
        await self._restore_field_owners(step)

    async def _make_room(self, step: ObjectStep) -> None:
        """Delete an object with another immutable field, but only if the server accepts its replacement."""
        trial = self._plan.wanted(step, None)
        try:
            await self._client.create(trial, dry_run=True)
        except ApiError as error:  # the present object still holds its name, its ports and its share of a quota
            if not isinstance(error, AlreadyExistsError) and not re.search("allocated|exceeded quota", error.message):
                raise
        self._plan.uids.pop(step.which, None)
        await self._link_dependents(step)
        await self._remove(step, REPLACEABLE[step.which.kind])

    async def _create(self, step: ObjectStep) -> Any:
        for one in self._dependents[step.which] if step.which.is_custom else ():
            if one.which in self._failures:
                raise _BlockedError(f"it is not created without {one.which}, which its operator would generate anew")
        if step.which.kind == "StatefulSet":
            for which in self._failures:
                if which.kind == CLAIM and f"-{step.which.name}-" in which.name:
                    raise _BlockedError(f"it is not created without {which}, which it would create empty")
        wanted = self._plan.wanted(step, None)
        if step.volume:
            await self._reserve_volume(step)
        elif step.which.kind == "Job" and manifests.lasting_status(step.which, step.saved):
            wanted = manifests.held(wanted)
        elif step.which.kind == "Service":
            return await self._create_service(step, wanted)
        return await self._client.create(wanted)

    async def _reserve_volume(self, step: ObjectStep) -> None:
        """Remove the old claim's uid from a released volume. The name stays, so that no other claim gets the files."""
        version = (await self._client.get(VOLUMES, step.volume)).metadata.resourceVersion
        if not await is_retained(self._client, step.which, ObjectId(VOLUME, "", step.volume)):
            raise _BlockedError(f"the volume {step.volume} is no longer available; repeat the command")
        claim = {"namespace": step.which.namespace, "name": step.which.name, "uid": None, "resourceVersion": None}
        patch = {"metadata": {"resourceVersion": version}, "spec": {"claimRef": claim}}
        await self._client.patch(VOLUMES, step.volume, patch)

    async def _create_service(self, step: ObjectStep, service: Any) -> Any:
        """Create a Service with its saved address and ports, and let the server replace those that are taken."""
        spec = service.spec
        while True:
            try:
                return await self._client.create(service)
            except InvalidError as error:
                path = error.causes[0].field if error.causes else ""
                index = re.fullmatch(r"spec\.ports\[(\d+)]\.nodePort", path)
                holder, name = (spec.ports[int(index[1])], "nodePort") if index else (spec, "healthCheckNodePort")
                if path.startswith("spec.clusterIP") and spec.clusterIP not in ("", "None"):
                    self._say(f"{step.which} gets a new address, because {spec.clusterIP} is not available")
                    spec.ClearField("clusterIP")
                    spec.ClearField("clusterIPs")
                elif path.endswith(name) and (port := getattr(holder, name)):
                    self._problems.append(
                        f"{step.which} has another node port, because {port} is not available; free that port and "
                        "repeat the command, or change the Service's clients"
                    )
                    holder.ClearField(name)
                else:
                    raise

    async def _write_status(self, step: ObjectStep, live: Any) -> Any:
        which = step.which
        status = manifests.lasting_status(which, step.saved, live.metadata.generation)
        # Without a subresource, the status of a custom resource was written with the object.
        if status == {} or to_dict(live).get("status") == to_dict(step.saved).get("status"):
            return live
        patch = [{"op": "add", "path": "/status", "value": status}]
        return await self._client.patch(
            step.info.as_type, which.name, patch, namespace=which.namespace, json_patch=True, subresource="status"
        )

    async def _link_dependents(self, owner: ObjectStep) -> None:
        for step in self._dependents[owner.which]:
            live, references = await self._find(step), self._plan.references(step)
            if live is None or list(live.metadata.ownerReferences) == references:
                continue
            patch = {"metadata": {"uid": live.metadata.uid, "ownerReferences": [to_json(one) for one in references]}}
            await self._client.patch(step.info.as_type, step.which.name, patch, namespace=step.which.namespace)
            await self._restore_field_owners(step)

    async def _restore_field_owners(self, step: ObjectStep) -> None:
        uids = {saved.uid: self._plan.uids.get(owner, saved.uid) for owner, saved in step.owners.items()}
        with contextlib.suppress(NotFoundError):  # a Job may have expired; `verify` reports other objects
            await restore_field_owners(self._client, manifests.with_owner_uids(step.saved, uids), step.info)


def _starts_no_pods(which: ObjectId, workload: Any) -> bool:
    status = to_dict(workload).get("status", {})
    # A StatefulSet counts the pods that are being deleted, which may stay for good on a lost node.
    is_empty = which.kind == "StatefulSet" or not status.get("replicas")
    return is_empty and status.get("observedGeneration") == workload.metadata.generation


def _being_deleted(live: Any) -> str:
    finalizers = ", ".join(live.metadata.finalizers)
    return "it is still being deleted" + (f", and has the finalizers {finalizers}" if finalizers else "")
