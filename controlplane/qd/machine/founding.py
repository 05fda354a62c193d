"""Creates a new cluster, empty or from a snapshot: chooses its settings, and creates its certificate authority."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand
from controlplane.base.security.pki import revocation_keys, write_private, write_public
from controlplane.base.security.revocations import JOIN_TOKENS, Revocations, token_name
from controlplane.local.pki import ADMIN, Pki
from controlplane.qd.machine.backups import REVOKED_FILE, ClusterKeys
from controlplane.qd.machine.cluster_settings import NFTABLES, USERSPACE, ClusterSettings
from controlplane.qd.machine.requirements import HostFacts, check_machine
from controlplane.qd.machine.restored import VolumeRecovery
from controlplane.qd.machine.rotation import RETIRED_FILE
from controlplane.qd.machine.routes import default_pods, is_loopback
from controlplane.qd.machine.running import AGENT, check_ports, processes_of
from controlplane.qd.machine.settings import MachineSettings, flag_value, pki_of, split_options
from controlplane.qd.machine.tokens import PREFIX, REPLICA, StoredToken
from controlplane.raft.config import MemberConfig
from controlplane.replica.config import DEFAULTS

if TYPE_CHECKING:
    from controlplane.recovery.installation import Installation

__all__ = ["choose_settings", "found", "restore"]

#: The Service ranges for nftables, in order of preference. No network uses the last one.
_SERVICE_RANGES: Final = ("10.43.0.0/16", "172.30.0.0/16", "240.43.0.0/16")


def choose_settings(options: Mapping[str, Any], host: HostFacts) -> MachineSettings:
    """Return the settings of a new cluster's first machine: the user's options, and the best defaults for the others.

    Raises:
        ConfigError: an option is invalid, or this machine cannot follow it.
    """
    own, shared = split_options(options)
    machine = MachineSettings(**own)
    machine.validate()
    pods = flag_value(machine.replica_args, "--cluster-cidr") or machine.cluster_cidr
    pods = pods or default_pods(machine.address, node=machine.node, is_taken=host.overlap)
    services = flag_value(machine.replica_args, "--service-cidr") or own.get("service_cidr", "")
    # A cluster on loopback addresses is confined to this machine, and does not need the machine's firewall.
    kernel = not host.no_nftables and not is_loopback(pods) and not is_loopback(services)
    mode = flag_value(machine.node_args, "--proxy-mode") or (NFTABLES if kernel else USERSPACE)
    cluster = ClusterSettings.decode({"proxy_mode": mode, "accept_tokens": True} | shared)
    if not services and cluster.proxy_mode == NFTABLES:
        services = next((one for one in _SERVICE_RANGES if not host.overlap(one)), _SERVICE_RANGES[0])
    machine = replace(machine, cluster_cidr=pods, service_cidr=services or DEFAULTS["service_cidr"], cluster=cluster)
    check_machine(machine, host)
    return machine


def found(machine: MachineSettings, folder: Path, *, rand: Rand) -> MachineSettings:
    """Save the settings and the certificate authority of a new cluster that consists of this machine. Raises
    ConfigError."""
    machine = replace(machine, cluster_token=rand.token(8).hex())
    check_ports(machine)
    if not pki_of(folder).exists:  # otherwise an earlier start was interrupted
        Pki.create(pki_of(folder).folder)
    machine.save(folder)
    return machine


def restore(
    machine: MachineSettings,
    folder: Path,
    snapshot: Path,
    keys: ClusterKeys,
    *,
    rand: Rand,
    recovery: VolumeRecovery | None = None,
    installation: Installation | None = None,
) -> MachineSettings:
    """Create a cluster that consists of this machine, with the state of a snapshot. It keeps the old certificate
    authority if ``keys`` has its key. Replicas of the old cluster cannot take part, because the token is new.
    ``recovery`` is carried out when the machine serves. ``installation`` replaces the snapshot's own.

    Raises:
        ConfigError, CorruptStateError: the snapshot or a setting is invalid. The folder is unchanged then.
    """
    from controlplane.recovery.restore import restore_member  # a slow import that other starts do not need
    from controlplane.recovery.snapshot_file import contents

    machine = replace(machine, cluster_token=rand.token(8).hex())
    for name in ("cluster_cidr", "service_cidr"):
        if keys.options.get(name) not in (None, getattr(machine, name)):
            option = name.replace("_", "-")
            raise ConfigError(f"the snapshot's objects have addresses in {keys.options[name]}: leave out --{option}")
    pki = pki_of(folder)
    if "ca.key" in keys.files and pki.exists and pki.ca.read_text() != keys.files.get("ca.crt"):
        raise ConfigError(f"{pki.folder} has another CA: move it away, or use another --data-dir")
    check_ports(machine, agent=processes_of(folder).pid(AGENT) is None)
    me = MemberConfig(machine.name, machine.peer, machine.client, machine.http)
    restore_member(
        snapshot, folder / "replica", name=machine.name, members=(me,), cluster_token=machine.cluster_token,
        installation=installation,
    )  # fmt: skip
    if "ca.key" in keys.files:
        for name, text in keys.files.items():
            if name != REVOKED_FILE:
                (write_private if name.endswith(".key") else write_public)(pki.folder / name, text.encode())
        keys.revocations.add_to(pki.revoked_names)  # the folder may have a newer list
        stored = revocation_keys(pki.ca.read_bytes())
        for one in installation.keys.values() if installation else contents(snapshot):  # the keys may be older
            if one.key in stored:
                Revocations.decode(one.value, f"the key {one.key.decode()}").add_to(pki.revoked_names)
            token = StoredToken.decode(one.key, one.value) if one.key.startswith(PREFIX) else None
            if token is not None and REPLICA in token.allows:  # it may have been used after the backup
                Revocations({token_name(token.revocable_as): 1}).add_to(pki.revoked_names)
        pki.issue(ADMIN)
    else:  # the join tokens name the old CA
        (keys.revocations | Revocations({JOIN_TOKENS: SystemClock().wall_ms()})).add_to(pki.revoked_names)
        if RETIRED_FILE in keys.files:
            write_public(pki.folder / RETIRED_FILE, keys.files[RETIRED_FILE].encode())
        if not pki.exists:
            Pki.create(pki.folder)
    if recovery is not None:
        recovery.save(folder)
    machine.save(folder)
    return machine
