"""Commit writes: turn a new object, or a change of a stored one, into a transaction.

A change is a function of the stored object. If another writer commits in between, the change is computed again from the
newer object. The transaction compares the revisions of the object, of its namespace, of the addresses that it takes,
and of the fence.

- The first attempt reads without a quorum round, because the transaction compares what was read. An answer that would
  rest on such a read alone (an error, or "nothing to change") is repeated with a linearizable read first.
- Every committed write is logged as one line by the logger ``quarterdeck.audit``, with the object and the caller.
- A retry of a whole write uses the same request ids in the same order. So the write happens once, and the retry gets
  the same answer. After a lost race, the next commit gets a new id only if the store remembers the failed one.
  Otherwise, a retry could succeed with the earlier id, although the write has succeeded with the later one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from controlplane.api import lifecycle
from controlplane.api.admission.addresses import AddressPlan, ServiceAddresses
from controlplane.api.admission.chain import AdmissionChain
from controlplane.api.admission.reviews import Admission
from controlplane.api.admission.step import Write
from controlplane.api.contention import ContendedObjects, WriterTurn
from controlplane.api.nodes.renewals import RenewalRounds
from controlplane.api.ownership.recording import FieldWriter, keep_times, record_create
from controlplane.api.ownership.upgrade import new_uid
from controlplane.api.patches.other_versions import take_from_other_versions
from controlplane.api.registry import Kind, invalid
from controlplane.api.request import ANY_VERSION, CONTROL_PLANE, Request
from controlplane.api.stored import storage, versions
from controlplane.api.stored.objects import (
    Committed,
    ObjectStore,
    Stored,
    attempt_id,
    delete_op,
    put_op,
    read_or_skip,
)
from controlplane.api.stored.watching import parse_resource_version
from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.base.event_loop.cooperative import call_cooperatively
from controlplane.base.limits import OBJECT_BYTES_MAX
from controlplane.base.rand import Rand, SeededRand
from controlplane.kube.errors import (
    AlreadyExistsError,
    ApiError,
    ConflictError,
    ExpiredError,
    InvalidError,
    NotFoundError,
    UnavailableError,
    bad_request,
)
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.k8s.coordination_v1_pb2 import Lease
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.store.kv import PatientCaller

__all__ = ["ATTEMPTS_MAX", "Change", "WriteResult", "Writes", "record"]

_audit = logging.getLogger("quarterdeck.audit")

#: Number of attempts of one write against concurrent writers. After that, the client is told to try again.
ATTEMPTS_MAX: Final = 16
_RENEWAL: Final = ("update", "leases.coordination.k8s.io")
#: A larger write never waits for others. It would give up its seat, and so escape flow control's limits for bodies.
_PATIENT_BYTES_MAX: Final = 16 * 1024
#: A revision that no key has, not even a missing key.
_NO_REVISION: Final = -1


def record(request: Request, kind: Kind, namespace: str, name: str, verb: str, revision: int) -> None:
    """Log a write to the audit log. Writes of clients are logged at info level. Frequent ones (statuses, Events,
    renewals of Leases) and the replica's own writes are logged at debug level."""
    caller = request.caller_name
    is_event = (kind.stored_kind or kind).qualified == "events"
    routine = verb == "status" or is_event or (verb, kind.qualified) == _RENEWAL
    level = logging.INFO if caller and not routine else logging.DEBUG
    _audit.log(
        level,
        "event=write verb=%s kind=%s object=%s revision=%d caller=%r",
        verb,
        kind.kind,
        f"{namespace}/{name}" if namespace else name,
        revision,
        caller or "this replica",
    )


@dataclass(frozen=True, slots=True)
class WriteResult:
    """The result of a change. ``changed`` is False if there was nothing to change. ``created`` means that this write,
    or an earlier attempt of it, has created the object."""

    stored: Stored
    changed: bool = True
    created: bool = False


@dataclass(frozen=True, slots=True)
class _Step:
    """A prepared change. ``raw`` is the serialized new state, or the last state if ``gone``, which means that the
    object is removed. ``value`` is the value to store."""

    raw: bytes
    value: bytes
    plan: AddressPlan
    gone: bool
    unchanged: bool
    is_charged: bool = False


#: Computes the next state from the stored one. Raises ApiError. Called again for each attempt.
Change = Callable[[Any], Any]


class Writes:
    """Commits the writes of one replica. ``rand`` generates names and uids of objects that are created without a
    request id."""

    def __init__(
        self,
        store: ObjectStore,
        addresses: ServiceAddresses,
        admission: Admission,
        chain: AdmissionChain,
        clock: Clock,
        rand: Rand,
    ) -> None:
        self._store = store
        self._addresses = addresses
        self._admission = admission
        self._chain = chain
        self._clock = clock
        self._rand = rand
        self._contended = ContendedObjects()
        self._renewals = RenewalRounds(clock)
        #: Functions to call with the request and the object after a committed write, by verb and resource.
        self.on_write: dict[tuple[str, str], Callable[[Request, Any], None]] = {}

    async def create(
        self, request: Request, kind: Kind, wanted: Any, options: api_pb2.WriteOptions, writer: FieldWriter | None
    ) -> Stored:
        """Create an object. ``writer`` becomes the owner of its fields; None: server-side apply has recorded the owners
        already. Raises ApiError and its subclasses."""
        _check_writable(kind)
        if kind.is_terminating:  # the object could outlive its definition
            text = f"create not allowed while custom resource definition is terminating: {kind.qualified}"
            raise ApiError(Code.INVALID_ARGUMENT, text, reason="MethodNotAllowed")
        review = await self._admission.review(request, "CREATE", kind, options)
        size = wanted.ByteSize()
        prepare = partial(lifecycle.prepare_create, by_control_plane=request.caller is CONTROL_PLANE)
        used_ids = 0
        for attempt in range(ATTEMPTS_MAX):
            request.begin_step("admission")
            request_id = attempt_id(options.request_id, used_ids)
            obj = kind.message()
            obj.CopyFrom(wanted)
            # With a request id, the name and uid are derived from it, so that a retry creates the very same object.
            rand = SeededRand(request_id.hex()) if request_id else self._rand
            await call_cooperatively(size, prepare, kind, obj, now_s=self._now_s(), rand=rand)
            if writer is not None:
                await call_cooperatively(size, record_create, kind, obj, writer)
            meta = obj.metadata
            commit_id = attempt_id(request_id, 0, b"create " + _identity(kind, obj))
            write = Write(request, kind, "CREATE", obj, None, options, review=review, serializable=attempt == 0)
            try:
                plan = await self._admit_new(write, wanted)
                if options.dry_run:
                    await self._chain.charge(write)
            except ApiError as error:
                return await self._first_outcome(error, kind, meta, [commit_id], options)
            obj = write.new
            value, raw = await self._encoded(kind, obj, size, is_applied=writer is None)
            if options.dry_run:
                if await self._store.get(kind, meta.namespace, meta.name) is not None:
                    raise await self._exists(kind, meta)
                return Stored(kind, b"", raw, 0)
            key, layout = await self._store.new_key(kind, meta.namespace, meta.name, serializable=attempt == 0)
            async with self._chain.quota_turn(kind, meta.namespace):
                try:
                    charge = await self._chain.charge(write)
                except ApiError as error:
                    return await self._first_outcome(error, kind, meta, [commit_id], options)
                request.begin_step("commit")
                announced = versions.announce(kind, key, value, raw)
                result = await self._store.commit(
                    {key: 0, **write.compare, **plan.compare, **charge.compare},
                    [put_op(key, value), *plan.ops, *charge.ops],
                    request_id=commit_id,
                    first_attempt_index=options.born_index,
                    fence=options.fence,
                    unless_changed=layout,
                    patient=_patient(write, value),
                )
            if isinstance(result, Committed):
                record(request, kind, meta.namespace, meta.name, "create", result.revision)
                if listener := self.on_write.get(("create", kind.qualified)):
                    listener(request, obj)
                read_revision = write.namespace.read_revision if write.namespace is not None else 0
                return await self._written(announced, meta, result, read_revision, options)
            there = result.found[key] or (layout and (await self._store.find(kind, meta.namespace, meta.name))[0])
            if there and wanted.metadata.name:
                raise await self._exists(kind, meta)
            plan.refuse_taken(result.found)
            if there or self._store.kv.remembers_failed_transactions:  # a taken name needs a new id for another name
                used_ids += 1
        raise _contended(kind, wanted.metadata.name)

    async def _admit_new(self, write: Write, sent: Any) -> AddressPlan:
        """Complete and check a new object, which the caller sent as ``sent``. Returns the addresses that it takes."""
        await self._chain.mutate(write)
        kind, obj, request = write.kind, write.new, write.request
        plan = await self._plan(write, obj)
        finish = partial(
            lifecycle.finish_create,
            by_control_plane=request.caller is CONTROL_PLANE,
            # As in Kubernetes. After the defaults, the rules of Jobs can no longer see what the client has sent.
            keeps_labels=bool(sent.metadata.labels) or not sent.metadata.name,
        )
        try:
            await call_cooperatively(obj.ByteSize(), finish, kind, obj, request.warnings.warn)
        except InvalidError as error:
            await self._chain.earlier_rules.forgive(write, sent, error)
        await self._chain.validate(write)
        if sent.metadata.resourceVersion not in ("", ANY_VERSION):  # as in Kubernetes, other refusals come first
            raise bad_request("resourceVersion should not be set on objects to be created")
        return plan

    async def modify(
        self,
        request: Request,
        kind: Kind,
        target: Any,
        options: api_pb2.WriteOptions,
        change: Change,
        *,
        verb: str = "update",
        subresource: str = "",
        sent_bytes: int = 0,
        force: bool = False,
        create_id: bytes = b"",
    ) -> WriteResult:
        """Read an object, change it, and write it. If another write came in between, start again.

        ``target`` names the object. If it has a resource version, that must equal the stored one. ``verb`` appears in
        the audit log. ``subresource`` is the subresource that is changed, such as ``status``; empty for the object
        itself. ``sent_bytes`` is the size of the patch, if the client sent one. ``force`` is the option of a
        server-side apply. ``create_id`` is the request id with which the same write creates a missing object; if it has
        done so, the result is that object as it was created. Raises ApiError and its subclasses, and whatever
        ``change`` raises.
        """
        _check_writable(kind)
        meta = target.metadata
        namespace, name, wanted_revision = meta.namespace, meta.name, parse_resource_version(meta.resourceVersion)

        def timed_change(old: Any) -> Any:
            new = change(old)
            kind.set_times(new, old, now_s := self._now_s())
            if kind.validate_times:
                kind.validate_times(new, old, now_s, faults := FieldErrors())
                if faults.causes:
                    raise invalid(kind, name, faults)
            return new

        def id_of_commit(number: int) -> bytes:
            used_ids = number if self._store.kv.remembers_failed_transactions else 0
            return attempt_id(options.request_id, used_ids, b"change " + _identity(kind, target))

        operation = "DELETE" if verb == "delete" else "UPDATE"
        review = await self._admission.review(request, operation, kind, options, subresource=subresource)
        # A webhook's answer is valid only for the state that it saw. So the first read is linearizable, which avoids a
        # second review or conversion.
        fresh = options.dry_run or review is not None or kind.conversion is not None
        # Counts the commits for their request ids, so that a retry of this write uses the same ids in the same order.
        commits = 0
        # A write with a version fails after a lost race, and a write that calls a webhook may keep its turn for long.
        takes_turns = not wanted_revision and not fresh
        turn = WriterTurn(self._contended, (kind.qualified, namespace, name))
        try:
            for _ in range(ATTEMPTS_MAX):
                if takes_turns and (commits or turn.is_contended):
                    request.begin_step("queue")
                    await turn.wait()
                request.begin_step("admission")
                is_outdated = False
                try:
                    stored = await self._store.require(kind, namespace, name, serializable=not fresh)
                    is_outdated = wanted_revision not in (0, stored.mod_revision)
                    old = stored.message()
                    write = Write(request, kind, operation, None, old, options, subresource, review, not fresh)
                    if create_id and old.metadata.uid in _uids_from(create_id):
                        created = await self._as_committed(kind, meta, Committed(stored.create_revision))
                        return WriteResult(created or stored, created=True)
                    sent = sent_bytes or target.ByteSize()
                    step = await self._prepare(write, stored, timed_change, sent_bytes=sent, verb=verb, force=force)
                    if is_outdated and not options.request_id:
                        raise lifecycle.conflict(kind, name)
                except ApiError as error:
                    if fresh or isinstance(error, UnavailableError):
                        # An outdated object may be invalid only because it lacks the newer changes.
                        is_conflict = is_outdated and isinstance(error, InvalidError)
                        refusal = lifecycle.conflict(kind, name) if is_conflict else error
                        ids = map(id_of_commit, range(commits, ATTEMPTS_MAX))
                        return WriteResult(await self._first_outcome(refusal, kind, meta, ids, options, verb))
                    fresh = True
                    continue
                expected = wanted_revision or stored.mod_revision
                if options.dry_run and expected != stored.mod_revision:
                    raise lifecycle.conflict(kind, name)
                key = stored.key
                unchanged = step.unchanged and expected == stored.mod_revision
                if options.dry_run or (unchanged and not await self._store.is_stale(key)):
                    if fresh:
                        answer = stored if step.unchanged else Stored(kind, key, step.raw, stored.mod_revision)
                        return WriteResult(answer, not step.unchanged)
                    fresh = True
                    continue
                request.begin_step("commit")
                patient = _patient(write, step.value)
                is_renewal = isinstance(old, Lease) and not commits
                if patient and is_renewal and (wait_s := self._renewals.wait_s(old, write.new)):
                    patient.on_wait()
                    await self._clock.sleep(wait_s)
                    # Each Lease counts as a caller of its own, because one program may renew many.
                    patient = PatientCaller((name,), patient.on_wait)
                announced = None if step.gone else versions.announce(kind, key, step.value, step.raw)
                result = await self._store.commit(
                    {key: expected, **step.plan.compare},
                    [delete_op(key) if step.gone else put_op(key, step.value), *step.plan.ops],
                    request_id=id_of_commit(commits),
                    first_attempt_index=options.born_index,
                    patient=patient,
                    fence=options.fence,
                )
                if isinstance(result, Committed):
                    record(request, kind, namespace, name, verb, result.revision)
                    if listener := self.on_write.get((verb, kind.qualified)):
                        listener(request, old)
                    if step.is_charged:
                        await self._chain.limits.publish(namespace)
                    is_repeated = verb == "delete" and 0 < result.revision <= stored.read_revision
                    if is_repeated and (deleted := await self._as_deleted(kind, meta, result)):
                        return WriteResult(deleted)
                    if announced is None:  # as in Kubernetes, removing the last finalizer keeps the version
                        versions.retire(kind, key)
                        revision = result.revision if verb == "delete" else expected
                        return WriteResult(Stored(kind, key, step.raw, revision))
                    return WriteResult(await self._written(announced, meta, result, stored.read_revision, options))
                step.plan.refuse_taken(result.found)
                if wanted_revision and result.found.get(key) != wanted_revision:
                    raise lifecycle.conflict(kind, name)
                commits += 1
                fresh = True
        finally:
            turn.end()
        raise _contended(kind, name)

    async def remove_unreadable(self, request: Request, kind: Kind, target: Any, options: api_pb2.WriteOptions) -> None:
        """Remove a stored value that cannot be read as an object. ``target`` is as in :meth:`modify`.

        Raises:
            ConflictError: the value has changed, is a readable object, or has another resource version.
        """
        namespace, name = target.metadata.namespace, target.metadata.name
        wanted_revision = parse_resource_version(target.metadata.resourceVersion)
        found, _ = await self._store.find(kind, namespace, name)
        if found is None or read_or_skip(kind, found) is not None or wanted_revision not in (0, found.mod_revision):
            raise lifecycle.conflict(kind, name)
        if options.dry_run:
            return
        compare = {found.key: found.mod_revision}
        result = await self._store.commit(compare, [delete_op(found.key)], fence=options.fence)
        if not isinstance(result, Committed):
            raise lifecycle.conflict(kind, name)
        record(request, kind, namespace, name, "delete", result.revision)

    async def _prepare(
        self, write: Write, stored: Stored, change: Change, *, sent_bytes: int, verb: str, force: bool
    ) -> _Step:
        """Apply a change to a stored object, check the result, and prepare its transaction. ``sent_bytes`` is the size
        of what the client sent."""
        kind, old, request = write.kind, write.old, write.request
        write.is_apply = verb == "apply"
        write.new = await call_cooperatively(stored.size_bytes + sent_bytes, change, old)
        if verb != "delete":
            await take_from_other_versions(self._store.converter, kind, write.new, old, force=force or verb != "apply")
        await self._chain.mutate(write)
        new, size = write.new, write.new.ByteSize()
        gone = lifecycle.is_gone(kind, new)
        plan = await self._plan(write, None if gone else new) if gone or not write.subresource else AddressPlan()
        if verb != "delete" and not write.subresource:
            finish = partial(lifecycle.finish_update, by_control_plane=request.caller is CONTROL_PLANE)
            await call_cooperatively(size, finish, kind, new, old, request.warnings.warn)
        await self._chain.validate(write)
        plan.compare.update(write.compare)
        if gone:
            new.metadata.ClearField("resourceVersion")
            return _Step(new.SerializeToString(deterministic=True), b"", plan, gone=True, unchanged=False)
        charge = await self._chain.charge(write)
        plan.compare.update(charge.compare)
        plan.ops.extend(charge.ops)
        await call_cooperatively(size, keep_times, new, old)
        value, raw = await self._encoded(kind, new, size, is_applied=verb == "apply")
        unchanged = value == stored.value or (raw == stored.raw and _has_storage_version(stored))
        return _Step(raw, value, plan, gone=False, unchanged=unchanged, is_charged=bool(charge.ops))

    async def _encoded(self, kind: Kind, obj: Any, size: int, *, is_applied: bool) -> tuple[bytes, bytes]:
        """Encode an object as ``storage.encode`` does, after its conversion to the storage version. An object that is
        too large loses its ``managedFields``, unless server-side apply has made it."""
        value, raw = await call_cooperatively(size, storage.encode, kind, obj)
        if kind.conversion is not None and kind.api_version != kind.stored_version:
            value = await self._store.converter.for_writing(kind, obj)
            raw = obj.SerializeToString(deterministic=True)
        if len(value) > OBJECT_BYTES_MAX and obj.metadata.managedFields and not is_applied:
            obj.metadata.ClearField("managedFields")
            return await self._encoded(kind, obj, size, is_applied=False)
        _check_size(kind, obj, value)
        return value, raw

    async def _written(
        self, announced: Stored, meta: Any, committed: Committed, read_revision: int, options: api_pb2.WriteOptions
    ) -> Stored:
        """The object as it was stored. An earlier attempt of a retried write may already have been committed. This is
        the case if the revision of the commit is not newer than our read; then the object of that revision is
        returned."""
        if options.born_index or 0 < committed.revision <= read_revision:
            earlier = await self._as_committed(announced.kind, meta, committed)
            if earlier is not None:
                return earlier
        return versions.written(announced, committed.revision)

    async def _as_committed(self, kind: Kind, meta: Any, committed: Committed) -> Stored | None:
        """Read an object as a committed write has left it. Every error has ``unknown_outcome``, because other errors
        tell the client that its write had no effect."""
        read = partial(self._store.get, kind, meta.namespace, meta.name)
        try:
            try:
                return await read(revision=committed.revision)
            except ExpiredError:
                present = await read()
                if present is None or present.mod_revision > committed.revision:
                    raise
                return present
        except ApiError as error:
            text = (
                f'the write of {kind.qualified} "{meta.name}" was applied at revision {committed.revision}, but its '
                f"result cannot be read ({error.message}); read the object again"
            )
            if isinstance(error, UnavailableError):  # the client's next retry may get the result
                raise UnavailableError(error.code, text, reason=error.reason, unknown_outcome=True) from error
            raise ApiError(Code.INTERNAL, text, reason="InternalError", unknown_outcome=True) from error

    async def _as_deleted(self, kind: Kind, meta: Any, committed: Committed) -> Stored | None:
        """Read an object as a committed deletion has left it, or its last state if the deletion has removed it."""
        stored = await self._as_committed(kind, meta, committed)
        stored = stored or await self._as_committed(kind, meta, Committed(committed.revision - 1))
        return stored and Stored(kind, stored.key, stored.raw, committed.revision)

    async def _first_outcome(
        self,
        error: ApiError,
        kind: Kind,
        meta: Any,
        commit_ids: Iterable[bytes],
        options: api_pb2.WriteOptions,
        verb: str = "create",
    ) -> Stored:
        """Return the result of the first attempt if this is a retry of a committed write. Otherwise, raise ``error``.

        A webhook may deny a retry although it allowed the first attempt, and the retry of a deletion finds no object.
        The store finds the first attempt by the request ids of its commits. The request to the store is a transaction
        whose comparison always fails, so it writes nothing.
        """
        may_have_deleted = verb == "delete" and options.request_id and isinstance(error, NotFoundError)
        if not (options.born_index or may_have_deleted) or options.dry_run or isinstance(error, UnavailableError):
            raise error
        key, revision = storage.storage_key(kind, meta.namespace, meta.name), self._store.kv.revision
        for commit_id in commit_ids:
            first = await self._store.commit(
                {key: _NO_REVISION},
                [delete_op(key + b"\0")],  # a transaction without operations is a read, and reads have no request id
                request_id=commit_id,
                first_attempt_index=options.born_index,
            )
            if isinstance(first, Committed):
                if verb == "delete" and (deleted := await self._as_deleted(kind, meta, first)):
                    return deleted
                if stored := await self._as_committed(kind, meta, first):  # None: the write removed the last finalizer
                    return stored
                break
            if first.revision >= revision:  # an older failure is a lost race, after which the write used the next id
                break
        raise error

    async def _exists(self, kind: Kind, meta: Any) -> AlreadyExistsError:
        """The error for a name that is taken. As in Kubernetes, it tells whether that object is being deleted."""
        text, kind = f'{kind.qualified} "{meta.name}" already exists', kind.unconverted
        found, _ = await self._store.find(kind, meta.namespace, meta.name, serializable=True)
        raw = None if found is None else read_or_skip(kind, found)
        if raw is not None and kind.message.FromString(raw).metadata.HasField("deletionTimestamp"):
            text = f"object is being deleted: {text}"
        return AlreadyExistsError(Code.ALREADY_EXISTS, text, reason="AlreadyExists")

    async def _plan(self, write: Write, new: Any) -> AddressPlan:
        if write.kind.qualified != "services":
            return AddressPlan()
        return await self._addresses.plan(new, write.old, dry_run=write.options.dry_run)

    def _now_s(self) -> int:
        return self._clock.wall_ms() // 1000


def _identity(kind: Kind, obj: Any) -> bytes:
    """The object's name as part of request ids. It must be the same in all releases, because a retry may reach a
    replica of another release."""
    return storage.old_key_of(kind, obj.metadata.namespace, obj.metadata.name)


def _uids_from(request_id: bytes) -> set[str]:
    """Return the uids that :meth:`Writes.create` may give to a named object under this request id."""
    return {new_uid(SeededRand(attempt_id(request_id, attempt).hex())) for attempt in range(ATTEMPTS_MAX)}


def _check_writable(kind: Kind) -> None:
    if kind.is_unconverted:  # it has no schema, so nothing would validate the object
        raise bad_request(f"{kind.api_version} is not a version of {kind.qualified}: use a version of the definition")


def _has_storage_version(stored: Stored) -> bool:
    """Whether an object is stored in the current storage version of its kind. If not, even an update that changes
    nothing is written, because this is how clients migrate objects."""
    kind = stored.kind
    return not kind.is_custom or storage.version_in(stored.value) in ("", kind.stored_version)


def _check_size(kind: Kind, obj: Any, value: bytes) -> None:
    if len(value) > OBJECT_BYTES_MAX:
        raise ApiError(
            Code.INVALID_ARGUMENT,
            f'{kind.qualified} "{obj.metadata.name}" is too large: {len(value)} bytes, at most {OBJECT_BYTES_MAX}',
            reason="RequestEntityTooLarge",
        )


def _patient(write: Write, value: bytes) -> PatientCaller | None:
    """Return the caller if the write may wait for other writes: an Event, or the renewal of a node's Lease."""
    request, kind, meta = write.request, write.kind, write.new.metadata
    resource = (kind.stored_kind or kind).qualified
    is_renewal = resource == _RENEWAL[1] and meta.namespace == lifecycle.NODE_LEASE_NAMESPACE and write.old is not None
    if write.operation == "DELETE" or not (is_renewal or resource == "events") or len(value) >= _PATIENT_BYTES_MAX:
        return None
    name = f"{resource} {request.caller.user.name}"  # several programs may share a user, so the address counts too
    return PatientCaller((name, f"{name} {request.address}"), request.free_seats)


def _contended(kind: Kind, name: str) -> ConflictError:
    return lifecycle.conflict(kind, name, f"too many concurrent writers ({ATTEMPTS_MAX} attempts); try again")
