"""Replace the state of a running cluster with a snapshot, or found a new cluster from a snapshot.

The source is a plain snapshot file, which :mod:`~controlplane.recovery.point_in_time` makes from backups. The whole
file is verified before anything changes. There are two kinds of restore:

- **Into a running cluster** (:func:`plan_of`, :func:`restore_live`): the state is sent through the log in pieces, and
  every replica switches to it at the same entry. ``controlplane.etcd.restore`` is the replicas' part of this.
- **As a new cluster, while no replica runs** (:func:`prepare_new_cluster`, :meth:`ClusterSeed.into`): the data
  directory of every member is created from the same file with the same arguments. So all members start with equal state
  at an equal log index.

In both cases, keys keep their revisions. The cluster continues at a revision far above any revision that clients may
have seen. All earlier revisions count as compacted, so clients that watched or cached the lost state must list again.
The record in ``store.restores`` tells them why.

The installation is not rewound; see ``installation``. To put back only a namespace or single objects, use the
ordinary API (``objects``).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, TypeVar

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import Code, ConfigError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.base.rand import Rand, SystemRand
from controlplane.client import OperatorClient
from controlplane.client.interface import ApiError, ExpiredError, UnavailableError
from controlplane.kube.backups import BackupSettings
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.pb.quarterdeck.v1 import operator_pb2
from controlplane.raft.config import MemberConfig, make_members
from controlplane.raft.disk import RealDisk
from controlplane.raft.log import LogOwner
from controlplane.raft.membership import to_wire
from controlplane.raft.snapshots import SnapshotInfo, read_snapshot_file, seed_data_dir
from controlplane.raft.types import Member
from controlplane.recovery.download import download_installation
from controlplane.recovery.installation import Installation, count_restore, with_installation
from controlplane.recovery.object_store import check_cluster
from controlplane.store.auth import Auth
from controlplane.store.key_classes import BACKUP_SETTINGS
from controlplane.store.keyspace import Keyspace
from controlplane.store.leases import LEASE_BYTES
from controlplane.store.snapshot import (
    NO_DIGEST,
    PIECE_BYTES_MAX,
    SnapshotState,
    chained,
    load,
    restored_state,
    split_state,
)
from controlplane.transport.channel import Credentials

T = TypeVar("T")


# -- into a running cluster ----------------------------------------------------------------------------------------


#: Number of pieces sent at once. About as many fit one log entry without stalling the replicas.
_WINDOW: Final = 8
_STEP_TIMEOUT_MS: Final = 15_000
#: Give up if no replica makes progress for this many seconds.
_PATIENCE_S: Final = 30.0
_RETRY_S: Final = 0.2
#: Maximum wait after the commit until the replicas show the same state.
_AGREE_S: Final = 5.0
#: The state is sent again if the installation has changed meanwhile.
_ATTEMPTS: Final = 5
_UNCHECKED: Final = (
    "cannot ask replicas before 0.9.0 whether their keys open the snapshot's encrypted objects; to check that, give "
    "their --encryption-provider-config"
)


@dataclass(frozen=True, slots=True)
class RestorePlan:
    """A verified file, and its state in pieces: the newest version of every key, without misleading derived keys.

    Attributes:
        saved: the installation in the file.
        state: the loaded state, which :meth:`keeping` changes.
    """

    info: SnapshotInfo
    pieces: Sequence[bytes]
    digest: bytes
    state_bytes: int
    keys: int
    saved: Installation = field(repr=False)
    state: SnapshotState = field(repr=False)

    @property
    def total_bytes(self) -> int:
        return sum(map(len, self.pieces))

    def keeping(self, installation: Installation) -> RestorePlan:
        """Return the plan with another installation, which counts this restore. Blocks. Raises ConfigError if a record
        is too big to send."""
        state = with_installation(self.state, installation)
        count_restore(state)
        return _plan(self.info, self.saved, state, "the restored state")


@dataclass(frozen=True, slots=True)
class RestoreChoices:
    """The owner's choices for a restore of the whole state.

    Attributes:
        with_settings: see ``carry_over``.
        allow_unreadable: go on although the encryption keys do not open all objects.
        encryption_config: the replicas' file of keys. With it, encrypted settings can be compared and taken.
        location: the backup location that the owner has named as the source; see ``succession``.
        allow_other_cluster, allow_auth_change, allow_unsettled_volumes: each waives one check.
    """

    with_settings: bool = False
    allow_unreadable: bool = False
    encryption_config: Path | None = None
    location: BackupSettings | None = None
    allow_other_cluster: bool = False
    allow_auth_change: bool = False
    allow_unsettled_volumes: bool = False

    def decide(
        self, present: Installation, saved: Installation, *, has_machines: bool = True
    ) -> tuple[Installation, list[str]]:
        """Return the installation after the restore, and the lines that describe it. Raises ConfigError."""
        # These imports load the whole API, and a restore without a present state does not need them.
        from controlplane.recovery.carry_over import carry_over
        from controlplane.recovery.installation_report import describe_differences
        from controlplane.recovery.readability import allowing_unreadable, read_encryption

        encryption = read_encryption(self.encryption_config)
        kept = carry_over(
            present, saved, encryption,
            with_settings=self.with_settings, with_backups=self.location is not None, has_machines=has_machines,
        )  # fmt: skip
        if self.allow_unreadable:
            kept = allowing_unreadable(kept)
        return kept, describe_differences(present, saved, kept, encryption, "present" if has_machines else "newest")

    def undo_options(self) -> list[str]:
        """Return the options with which another restore takes back the settings too."""
        keys = [f"--encryption-provider-config={self.encryption_config}"] if self.encryption_config else []
        auth = ["--allow-auth-change"] if self.allow_auth_change else []
        return ["--with-settings", *keys, *auth] if self.with_settings else []

    def check_readable(self, keyspace: Keyspace) -> None:
        """Raise ConfigError unless ``encryption_config`` opens the objects."""
        from controlplane.recovery.readability import read_encryption, samples_of, why_unreadable

        if not self.allow_unreadable and (
            why := why_unreadable(read_encryption(self.encryption_config), samples_of(keyspace))
        ):
            raise ConfigError(f"nothing was changed; {why}")


@dataclass(frozen=True, slots=True)
class LiveRestored:
    """The result of a restore.

    ``revision`` is where the cluster continues. ``replicas`` are the replicas that were seen with the restored state,
    all with ``state_hash`` at ``hash_revision``. ``behind`` are the other replicas. ``settings`` describes where the
    snapshot's installation differed.
    """

    snapshot_revision: int
    revision: int
    keys: int
    digest: str
    commit_s: float
    state_hash: str
    hash_revision: int
    replicas: Sequence[str]
    behind: Sequence[str]
    settings: Sequence[str] = ()


def plan_of(path: Path) -> RestorePlan:
    """Verify the whole file, and split its state into pieces.

    Raises:
        CorruptStateError: the file is damaged.
        ConfigError: the file cannot be read, a newer version wrote it, or one of its records is too big to send.
    """
    info, chunks = read_snapshot_file(path)
    loaded = load(chunks)
    if loaded.header.revision != info.header.revision:
        raise ConfigError(
            f"the header of {path} has revision {info.header.revision}, but its content has revision "
            f"{loaded.header.revision}"
        )
    saved = Installation.of(loaded)
    return _plan(info, saved, with_installation(loaded, saved), str(path))


def _plan(info: SnapshotInfo, saved: Installation, loaded: SnapshotState, where: str) -> RestorePlan:
    pieces = list(split_state(loaded.keyspace, loaded.auth, loaded.leases.values()))
    if (biggest := max(map(len, pieces), default=0)) > PIECE_BYTES_MAX:
        raise ConfigError(
            f"{where} contains a record of {biggest} bytes, and the limit for a restore into a running cluster is "
            f"{PIECE_BYTES_MAX}: {_biggest_of(loaded.auth)}. Create a new cluster from the file (qd snapshot restore "
            "--name ...), or make the record smaller and take another snapshot"
        )
    digest = NO_DIGEST
    for piece in pieces:
        digest = chained(digest, piece)
    state_bytes = loaded.keyspace.size_bytes + LEASE_BYTES * len(loaded.leases)
    return RestorePlan(info, pieces, digest, state_bytes, loaded.keyspace.key_count, saved, loaded)


def _biggest_of(auth: Auth) -> str:
    """Describe the user or role with the biggest record. The size of keys is limited by the size of a request, but
    users and roles can grow over many requests."""
    sizes = [
        (0, "the record belongs to no user or role"),
        *((sum(map(len, user.roles)), f"user {user.name!r} has {len(user.roles)} roles") for user in auth.users),
        *(
            (sum(len(it.key) + len(it.range_end) for it in role.permissions),
             f"role {role.name!r} has {len(role.permissions)} permissions")
            for role in auth.roles
        ),
    ]  # fmt: skip
    return max(sizes)[1]


async def restore_live(
    plan: RestorePlan,
    endpoints: Sequence[str],
    *,
    credentials: Credentials | None,
    say: Callable[[int, int], None] = lambda sent, total: None,
    clock: Clock | None = None,
    rand: Rand | None = None,
    choices: RestoreChoices | None = None,
) -> LiveRestored:
    """Replace a running cluster's state with the planned state, and keep its installation.

    Args:
        say: called with the number of pieces that have arrived and their total number.

    Raises:
        ApiError: the restore was refused, with the reason, or given up. The state is unchanged, unless
            ``unknown_outcome`` says that the outcome is not known.
        ConfigError: the choices cannot be followed. The state is unchanged.
    """
    async with _clients(endpoints, credentials) as clients:
        restore = _Restore(
            plan, clients, clock or SystemClock(), rand or SystemRand(), choices or RestoreChoices(), say
        )
        return await restore.run()


async def preview_live(
    plan: RestorePlan,
    endpoints: Sequence[str],
    *,
    credentials: Credentials | None,
    choices: RestoreChoices,
) -> list[str]:
    """Run the checks of :func:`restore_live`, and describe the differences of the installation. Changes nothing."""
    async with _clients(endpoints, credentials) as clients:
        restore = _Restore(plan, clients, SystemClock(), SystemRand(), choices, lambda *_: None)
        warnings = await restore.check()
        return [*restore.decide(await restore.present())[1], *warnings]


@asynccontextmanager
async def _clients(endpoints: Sequence[str], credentials: Credentials | None) -> AsyncIterator[list[OperatorClient]]:
    clients = [OperatorClient(endpoint, credentials=credentials) for endpoint in endpoints]
    try:
        yield clients
    finally:
        with keep_cancellation():
            await asyncio.gather(*(client.close() for client in clients))


class _Restore:
    def __init__(
        self,
        plan: RestorePlan,
        clients: Sequence[OperatorClient],
        clock: Clock,
        rand: Rand,
        choices: RestoreChoices,
        say: Callable[[int, int], None],
    ) -> None:
        self._plan = plan
        self._clients = list(clients)
        self._choices = choices
        self._say = say
        self._rand = rand
        self._id = rand.token(16)
        self._clock = clock

    async def present(self) -> Installation:
        return await self._step(download_installation)

    def decide(self, present: Installation) -> tuple[Installation, list[str]]:
        """Like ``RestoreChoices.decide``, with the two checks that the replicas can only waive together."""
        choices = self._choices
        if choices.allow_auth_change:  # the replicas then do not compare the clusters
            check_cluster(self._plan.info.header.cluster_id, present.cluster_id, force=choices.allow_other_cluster)
        kept, settings = choices.decide(present, self._plan.saved)
        if kept.auth.enabled != present.auth.enabled and not choices.allow_auth_change:
            raise ConfigError(
                "nothing was changed, because the restore would turn the authentication of the etcd API "
                f"{'on' if kept.auth.enabled else 'off'}; to restore it nevertheless, add --allow-auth-change"
            )
        return kept, settings

    async def check(self) -> list[str]:
        """Ask the replicas whether they can restore the state. Return a warning if they are all too old to say."""
        from controlplane.recovery.readability import samples_of  # a slow import

        choices, keyspace = self._choices, self._plan.state.keyspace
        samples = [] if choices.allow_unreadable else await asyncio.to_thread(samples_of, keyspace)
        request = operator_pb2.RestoreRequest(id=self._id, check=self._beginning())
        request.check.samples.extend(one.SerializeToString() for one in samples)
        too_old: set[OperatorClient] = set()
        for _ in self._clients:
            try:
                await self._step(lambda client: client.restore(request, timeout_ms=_STEP_TIMEOUT_MS))
            except ApiError as error:
                if error.code is not Code.INVALID_ARGUMENT:
                    raise
                if self._clients[0] in too_old:  # the other replicas do not answer
                    break
                too_old.add(self._clients[0])
                self._clients.append(self._clients.pop(0))
            else:
                return []
        if choices.encryption_config is not None:
            choices.check_readable(keyspace)
        elif any(one.value for one in samples):
            return [_UNCHECKED]
        return []

    async def _stage(self) -> list[str]:
        """Send the state with the present installation, until that installation is still the present one at the end."""
        present = await self.present()
        for _ in range(_ATTEMPTS):
            kept, settings = self.decide(present)
            self._plan, self._id = await asyncio.to_thread(self._plan.keeping, kept), self._rand.token(16)
            begun = await self._step(self._begin)
            try:
                await self._send(begun.next)
                before, present = present, await self.present()
            except BaseException:
                with keep_cancellation():
                    await self._abort()
                raise
            if _has_same_settings(before, present):
                return settings
            await self._abort()
        raise ApiError(
            Code.ABORTED,
            f"nothing was changed, because the cluster's settings or machines changed during each of {_ATTEMPTS} "
            "attempts. Try again when they have settled",
        )

    async def run(self) -> LiveRestored:
        await self.check()
        settings = await self._stage()
        began_s = self._clock.monotonic()
        commit = operator_pb2.RestoreRequest(id=self._id, commit=operator_pb2.RestoreCommit(digest=self._plan.digest))
        done = await self._step(lambda client: client.restore(commit, timeout_ms=_STEP_TIMEOUT_MS))
        commit_s = self._clock.monotonic() - began_s
        state_hash, hash_revision, replicas, behind = await self._agreement(done.revision)
        return LiveRestored(
            self._plan.info.header.revision, done.revision, done.keys, self._plan.digest.hex(), commit_s,
            state_hash, hash_revision, replicas, behind, settings,
        )  # fmt: skip

    def _beginning(self) -> operator_pb2.RestoreBegin:
        plan, header = self._plan, SnapshotHeader()
        header.CopyFrom(plan.info.header)
        header.revision = plan.state.header.revision  # no key may be newer
        return operator_pb2.RestoreBegin(
            header=header.SerializeToString(deterministic=True),
            file_sha256=bytes.fromhex(plan.info.sha256),
            total_bytes=plan.total_bytes,
            state_bytes=plan.state_bytes,
            force=self._choices.allow_other_cluster or self._choices.allow_auth_change,
        )

    def _begin(self, client: OperatorClient) -> Awaitable[operator_pb2.RestoreResponse]:
        request = operator_pb2.RestoreRequest(id=self._id, begin=self._beginning())
        return client.restore(request, timeout_ms=_STEP_TIMEOUT_MS)

    async def _send(self, at: int) -> None:
        """Send every piece from ``at`` on.

        Pieces that are sent at once may arrive in another order, and a replica may fail and lose some of them. The
        replicas' answers then say which piece is needed next.
        """
        total, stuck_since_s = len(self._plan.pieces), self._clock.monotonic()
        while at < total:
            window = range(at, min(at + _WINDOW, total))
            answers = await asyncio.gather(*(self._piece(n) for n in window), return_exceptions=True)
            failures = [answer for answer in answers if isinstance(answer, BaseException)]
            for failure in failures:
                if not isinstance(failure, (ExpiredError, UnavailableError)):
                    raise failure
            then = max((answer.next for answer in answers if not isinstance(answer, BaseException)), default=at)
            if failures:
                if any(isinstance(failure, UnavailableError) for failure in failures):
                    self._clients.append(self._clients.pop(0))
                then = (await self._step(self._begin)).next
            if then > at:
                stuck_since_s = self._clock.monotonic()
            elif self._clock.monotonic() - stuck_since_s > _PATIENCE_S:
                raise failures[0] if failures else RuntimeError(f"piece {at} was accepted, but is requested again")
            at = then
            self._say(at, total)

    def _piece(self, number: int) -> Awaitable[operator_pb2.RestoreResponse]:
        chunk = operator_pb2.RestoreChunk(number=number, records=self._plan.pieces[number])
        request = operator_pb2.RestoreRequest(id=self._id, chunk=chunk)
        return self._clients[0].restore(request, timeout_ms=_STEP_TIMEOUT_MS)

    async def _step(self, ask: Callable[[OperatorClient], Awaitable[T]]) -> T:
        """Return the first answer that a replica gives. Unavailable replicas are asked again in turn, until the
        deadline."""
        deadline_s = self._clock.monotonic() + _PATIENCE_S
        while True:
            try:
                return await ask(self._clients[0])
            except UnavailableError:
                if self._clock.monotonic() > deadline_s:
                    raise
                self._clients.append(self._clients.pop(0))
                await self._clock.sleep(_RETRY_S)

    async def _abort(self) -> None:
        request = operator_pb2.RestoreRequest(id=self._id, abort=operator_pb2.RestoreAbort())
        for client in self._clients:
            try:
                await client.restore(request, timeout_ms=_STEP_TIMEOUT_MS)
            except UnavailableError:
                continue
            except ApiError:
                pass  # there is no restore left to abort
            return

    async def _agreement(self, revision: int) -> tuple[str, int, list[str], list[str]]:
        """Return the state hash that the replicas share at one revision after the commit, that revision, the replicas
        that have the state, and the replicas that were not seen with it."""
        deadline_s = self._clock.monotonic() + _AGREE_S
        compared = revision  # while writes go on, the replicas' current revisions may never be equal
        while True:
            calls = (client.status(revision=compared) for client in self._clients)
            answers = await asyncio.gather(*calls, return_exceptions=True)
            heard = [answer for answer in answers if isinstance(answer, operator_pb2.StatusResponse)]
            there = [answer for answer in heard if answer.revision >= revision]
            names = {member.name for answer in heard for member in answer.members if member.name}
            behind = sorted(names - {answer.name for answer in there})
            agreed = len({(answer.revision, answer.state_hash) for answer in there}) == 1
            late = self._clock.monotonic() > deadline_s
            if there and agreed and (not behind or late):
                return there[0].state_hash, there[0].revision, sorted(answer.name for answer in there), behind
            if late:
                raise UnavailableError(
                    Code.UNAVAILABLE,
                    f"restored at revision {revision}, but the replicas do not report the same state; see `qd status`",
                )
            # A replica of 0.9.0 reports only its current revision, so every other round asks all replicas for theirs.
            compared = 0 if compared else max((answer.revision for answer in there), default=0)
            await self._clock.sleep(_RETRY_S)


def _has_same_settings(before: Installation, after: Installation) -> bool:
    from controlplane.recovery.installation_report import shown_facts  # a slow import

    return before.steady_part() == after.steady_part() and shown_facts(before, None) == shown_facts(after, None)


# -- as a new cluster ----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Restored:
    """The result of a restore as a new cluster. ``snapshot_revision`` and ``created_at_ms`` (wall clock; 0: not known)
    are the recovery point. ``revision`` is where the new cluster starts. ``backup_location`` got the backups of the
    restored state, and is empty if they were off. ``backup_place_id`` is its id."""

    snapshot_revision: int
    revision: int
    keys: int
    state_hash: str
    index: int
    term: int
    created_at_ms: int = 0
    backup_location: str = ""
    backup_place_id: str = ""


@dataclass(frozen=True, slots=True)
class ClusterSeed:
    """The initial state of every member of a new cluster. It is created once, and :meth:`into` writes it to each
    member's directory."""

    restored: Restored
    members: Sequence[Member]
    cluster_id: int
    header: SnapshotHeader
    state: Sequence[bytes]
    #: The id of the cluster from which the state came, and the size of the snapshot file. Each data directory needs
    #: about as much space as the file.
    source_cluster_id: int
    file_bytes: int

    def into(self, data_dir: Path, name: str) -> None:
        """Write the initial state to one member's empty data directory.

        Raises:
            ConfigError: there is no such member, or the directory is not empty or not writable.
            StorageError: the disk reported an error.
        """
        me = next((m for m in self.members if m.name == name), None)
        if me is None:
            raise ConfigError(f"{name!r} is not in the initial cluster ({', '.join(m.name for m in self.members)})")
        disk = RealDisk(data_dir, create=True)
        try:
            seed_data_dir(disk, LogOwner(self.cluster_id, me.id), self.header, self.state)
        finally:
            disk.close()


def prepare_new_cluster(
    path: Path,
    *,
    members: tuple[MemberConfig, ...],
    cluster_token: str,
    clock: Clock | None = None,
    installation: Installation | None = None,
) -> ClusterSeed:
    """Read and check the whole file, and prepare the initial state for the members of a new cluster. Writes nothing.

    Args:
        installation: replaces the snapshot's own.

    Raises:
        ConfigError: the file cannot be read, or the token is the lost cluster's.
        CorruptStateError: the file is damaged.
    """
    info, chunks = read_snapshot_file(path)
    cluster_id, new_members = make_members(cluster_token, ((m.name, m.peer, m.client, m.metrics) for m in members))
    if cluster_id == info.header.cluster_id:
        raise ConfigError(
            "the cluster token is the token of the lost cluster, so a surviving replica could join the restored "
            "cluster. Choose a new token"
        )
    loaded = load(chunks)
    if installation is None and loaded.keyspace.get(BACKUP_SETTINGS.keys[0]) is not None:
        from controlplane.recovery.carry_over import for_new_cluster  # a slow import

        installation = for_new_cluster(Installation.of(loaded))
    if installation is not None:
        loaded = with_installation(loaded, installation)
    header = SnapshotHeader(
        cluster_id=cluster_id,
        members=to_wire(new_members),
        index=info.header.index,
        term=info.header.term + 1,
        revision=loaded.header.revision + RESTORE_REVISIONS,
        created_at_ms=(clock or SystemClock()).wall_ms(),
        state_format_version=info.header.state_format_version,
    )
    keys, state_hash = loaded.keyspace.key_count, loaded.header.state_hash.hex()
    count_restore(loaded)
    state = list(
        restored_state(loaded, revision_bump=RESTORE_REVISIONS, applied_index=header.index, cluster_id=cluster_id)
    )
    restored = Restored(
        info.header.revision, header.revision, keys, state_hash, header.index, header.term, info.header.created_at_ms,
        *_backup_location(installation),
    )  # fmt: skip
    return ClusterSeed(restored, new_members, cluster_id, header, state, info.header.cluster_id, info.file_bytes)


def _backup_location(installation: Installation | None) -> tuple[str, str]:
    """Return the location of enabled backups and its id, or two empty strings."""
    from controlplane.recovery.installation_objects import InstallationObjects  # a slow import

    settings = InstallationObjects(installation.keys, None).shown_backup_settings() if installation else None
    return (settings.place, settings.place_id) if settings is not None and settings.enabled else ("", "")


def restore_member(
    path: Path,
    data_dir: Path,
    *,
    name: str,
    members: tuple[MemberConfig, ...],
    cluster_token: str,
    clock: Clock | None = None,
    installation: Installation | None = None,
) -> Restored:
    """Write the initial state to one member's empty data directory, from a snapshot file. If the file is damaged,
    nothing is written. Raises the same exceptions as :func:`prepare_new_cluster` and :meth:`ClusterSeed.into`."""
    seed = prepare_new_cluster(
        path, members=members, cluster_token=cluster_token, clock=clock, installation=installation
    )
    seed.into(data_dir, name)
    return seed.restored
