"""Brings back a machine that was removed, revoked or left behind, for ``qd join`` with a new token.

Invariant: nothing in the folder ``node`` is deleted, so all volumes stay. The pods stay too, unless the machine was
removed or joins an unrelated cluster.

The machine is stopped only after the cluster has accepted the token, and its files change only after the cluster has
admitted it. The replica joins as a new member, and its old data is kept. After a crash at any step, the same command
continues.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Final

from controlplane.base.agent_state.duplicates import forget_duplicate
from controlplane.base.agent_state.lineage import release_agent
from controlplane.base.agent_state.volume_notes import volumes_in
from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError, StatusError
from controlplane.base.files.atomic_files import write_public
from controlplane.base.files.presence import exists
from controlplane.base.host.system import sync_directory
from controlplane.base.rand import SystemRand
from controlplane.base.security import identity
from controlplane.base.security.pki import issuers_of, read_certificate, split_certificates
from controlplane.base.security.revocations import Revocations
from controlplane.client.members_client import MembersClient
from controlplane.qd.machine.cleanup import check_runtime
from controlplane.qd.machine.cluster import JoinedReplica
from controlplane.qd.machine.etcd_access import etcd_of
from controlplane.qd.machine.newcomer import (
    JoinError,
    JoinIntent,
    TrustedMachine,
    ask_anonymously,
    check_admission,
    forget_join_secret,
    identify,
    join,
    renew,
    verify_machine,
)
from controlplane.qd.machine.own_certificates import if_answered, recertify
from controlplane.qd.machine.removed import delete_keys, forget_removal, is_removed
from controlplane.qd.machine.rotation import RETIRED_FILE, leave_authorities
from controlplane.qd.machine.running import REPLICA, MachineProcesses, has_lost_store, stop_command
from controlplane.qd.machine.settings import MachineSettings, pki_of
from controlplane.qd.machine.tokens import JoinToken, authority_digest
from controlplane.transport.tls import Reloader

__all__ = ["is_own_token", "readmit"]

#: The id of the token with which the machine last joined anew.
_REJOINED_FILE: Final = "rejoined-with"
_KEPT: Final = "before-rejoin-"


def is_own_token(folder: Path, token: JoinToken) -> bool:
    """Whether a token names a present or a retired CA of this machine."""
    trusted = split_certificates(pki_of(folder).ca.read_bytes())
    # While a CA is replaced, the new one stands before the older ones.
    files = [b"".join(trusted[first:]) for first in range(len(trusted))] + trusted
    return token.authority in map(authority_digest, files + _retired(folder))


def _retired(folder: Path) -> list[bytes]:
    path = pki_of(folder).folder / RETIRED_FILE
    return split_certificates(path.read_bytes()) if exists(path) else []


async def readmit(
    folder: Path, machine: MachineSettings, where: str, token: JoinToken, say: Callable[[str], None], *, is_forced: bool
) -> bool:
    """Admit the machine in a folder again, if the cluster at ``where`` is its own and no longer accepts it. Return
    whether it has joined anew, and must be started.

    Args:
        is_forced: join as a new member in any case, also in another cluster, but only once with each token.

    Raises:
        JoinError, ConfigError
    """
    used = pki_of(folder).folder / _REJOINED_FILE
    is_forced = is_forced and not (exists(used) and used.read_text() == token.id)
    try:
        met = await verify_machine(where, token, SystemClock())
        _, digest = await identify(met.entrance, met.authorities, check_address=False)
    except JoinError:
        if is_forced or is_removed(folder):
            raise
        return False  # an old set-up line must still start the machine
    if (
        not is_forced
        and not is_removed(folder)
        and set(split_certificates(met.authorities.encode())) <= set(_retired(folder))
    ):
        return False  # the other machine has missed a rotation
    is_own = digest == machine.cluster_digest
    # A restore changes the digest, and keeps the CA.
    is_related = is_own or is_own_token(folder, token)
    if is_forced or (is_related and not is_own and machine.replica and has_lost_store(folder, machine)):
        intent: JoinIntent | None = JoinIntent.REJOIN
    else:
        intent = await _intent_of(folder, machine, met) if is_own else None
    if intent is None:
        if not machine.replica and not is_removed(folder) and is_related:
            await _renew_node(folder, machine, met, token, say)
        return False
    await check_admission(met, token, machine, folder, intent)
    saved = MachineSettings.load(folder) or machine
    keeps_pods = is_related and not is_removed(folder) and machine.node and saved.kubelet == machine.kubelet
    if keeps_pods:
        check_runtime(folder / "node", saved, machine)
    pods = "and leaves its pods running" if keeps_pods and saved.leave_pods else "with its pods"
    say(f"{machine.name} stops {pods}. It joins again; if that fails, repeat this command")
    stop_command(folder, machine, ends_pods=not keeps_pods)
    with MachineProcesses(folder, say=say) as running:
        if keeps_pods:
            running.stop(saved)
        else:
            running.stop_all(saved)
        set_aside = partial(_set_aside, folder, machine, met, say, is_own=is_own, is_related=is_related)
        await join(
            met,
            token,
            replace(machine, started=False),
            folder,
            rand=SystemRand(),
            intent=intent,
            before_saving=set_aside,
        )
        forget_duplicate(folder / "node")
        forget_removal(folder)
        write_public(used, token.id.encode())
        forget_join_secret(folder)
    say(f"{met.entrance} accepted this machine as {machine.name} again")
    for note in volumes_in(folder / "node"):
        say(f"it keeps {note}")
    return True


async def _intent_of(folder: Path, machine: MachineSettings, met: TrustedMachine) -> JoinIntent | None:
    """Return why a machine must join its own cluster anew, or None."""
    if is_removed(folder) or (machine.replica and await _is_refused(folder, machine, met)):
        return JoinIntent.RETURN
    return JoinIntent.REPAIR if machine.replica and has_lost_store(folder, machine) else None


async def _is_refused(folder: Path, machine: MachineSettings, met: TrustedMachine) -> bool:
    """Whether a replica can return only as a new member. Silence of the cluster proves nothing."""
    pki = pki_of(folder)
    own = pki.files(identity.member(machine.name)).cert
    if not issuers_of(met.authorities.encode(), pki.admin.cert.read_bytes()):
        return True
    request = {"name": machine.name}
    answer = await if_answered(ask_anonymously(met.entrance, met.authorities, Revocations(), "/v1/machine", request))
    if answer is None:
        return False
    known = pki.revocations().generation_of(identity.MEMBER_PREFIX + machine.name)
    if (read_certificate(own.read_bytes()).generation if exists(own) else known) < answer["generation"]:
        return True
    if machine.client in answer["endpoints"] or (not machine.started and etcd_of(folder)):  # it registers itself
        return False
    try:
        async with MembersClient(answer["endpoints"], credentials=Reloader(pki.admin)) as client:
            members = map(JoinedReplica.of, await client.members())
    except StatusError, ConfigError:
        return False
    return not any(one.name == machine.name or (not machine.started and one.peer == machine.peer) for one in members)


def _set_aside(
    folder: Path,
    machine: MachineSettings,
    met: TrustedMachine,
    say: Callable[[str], None],
    *,
    is_own: bool,
    is_related: bool,
) -> None:
    """End the machine's old identity. The mark of its removal keeps it from starting until it has the new one."""
    pki, data = pki_of(folder), folder / REPLICA
    kept = data / f"{_KEPT}{SystemClock().wall_ms()}"  # inside, because the folder may be a disk of its own
    try:
        kept.mkdir(mode=0o700, parents=True)
        if not is_own:  # these may be the last keys of the old cluster
            shutil.copytree(pki.folder, kept / "pki")
        delete_keys(folder)
        for path in list(data.iterdir()):
            if not path.name.startswith((_KEPT, "lost+found")):
                path.rename(kept / path.name)
        sync_directory(kept)
        sync_directory(data)
        outdated = [pki.files(one).cert for one in machine.identities]
        outdated += [folder / name for name in ("moved.json", "upgrade.json", "restore.json", "old-access.json")]
        if not is_own:  # the list would revoke machines of the same names in the other cluster
            outdated += [pki.revoked_names, pki.folder / RETIRED_FILE]
        for path in outdated:
            path.unlink(missing_ok=True)
        if not is_related:
            release_agent(folder / "node")
    except OSError as error:
        raise ConfigError(f"cannot set the old data aside: {error}; then run this command again") from error
    if is_own:
        leave_authorities(folder, met.authorities.encode())
    say(f"the data of its former membership stays in {kept} until you delete it")


async def _renew_node(
    folder: Path, machine: MachineSettings, met: TrustedMachine, token: JoinToken, say: Callable[[str], None]
) -> None:
    """Get a new certificate for a machine without a replica, if its cluster no longer accepts or renews the present
    one. The machine need not stop."""
    files = pki_of(folder).files(identity.node(machine.name))
    try:
        has_moved = machine.address not in read_certificate(files.cert.read_bytes()).names
        await renew([met.entrance], files, certificate=has_moved, address=machine.address if has_moved else "")
    except JoinError as error:
        if error.status != HTTPStatus.SERVICE_UNAVAILABLE:  # otherwise the cluster has no majority
            leave_authorities(folder, met.authorities.encode())
            await recertify(folder, machine, met.entrance, met.authorities, token)
            say(f"{met.entrance} has issued a new certificate for {machine.name}")
