"""``qd certs`` manages a CA for a cluster, and certificates for its members, nodes and users."""

from __future__ import annotations

import datetime as dt
import json
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError, StatusError
from controlplane.base.files.presence import exists
from controlplane.base.security import identity
from controlplane.base.security.pki import CA_DAYS, LEAF_DAYS, Authority, Certificate, split_certificates
from controlplane.client import EtcdClient
from controlplane.client.members_client import MembersClient
from controlplane.kube.backups import moment_text
from controlplane.local.pki import ADMIN, IssuedCertificate, Pki
from controlplane.qd.cli.global_options import given_namespace
from controlplane.qd.cli_common.common import CliSettings, coroutine, err, find_folder, settings_of
from controlplane.qd.cli_common.options import Seconds, destructive_options, may_proceed, output_option
from controlplane.qd.cli_common.tables import table
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.kubeconfig import kubeconfig_of, save, servers_of, shared_address
from controlplane.qd.machine.api_address import load_address
from controlplane.qd.machine.cluster import JoinedReplica
from controlplane.qd.machine.contexts import contexts_of
from controlplane.qd.machine.rotation_steps import AuthorityRotation, RotationOptions
from controlplane.qd.machine.settings import MachineSettings, has_authority_key
from controlplane.qd.procedures.local_sharing import share_local_cluster
from controlplane.qd.procedures.revocation import Holder, revoke_in_cluster
from controlplane.qd.procedures.user_roles import bind_role, namespace_of_role

__all__ = ["certs"]

#: How long to wait for an answer at the shared address of all replicas.
_SHARED_S = 2.0
_NAME_CHARS_MAX = 64
_WHERE = (
    "`qd server` keeps its certificates in /var/lib/quarterdeck: run this as root, or use `qd --folder DIR certs` for "
    "another --data-dir. Only for a new cluster: qd certs init"
)

_DAYS = Seconds(unit_s=86_400, is_whole=True)
_days = click.option(
    "--days",
    type=_DAYS,
    help=f"How long the certificate is valid. Default: as long as the one that it replaces, or {LEAF_DAYS} days.",
)
_names = click.option(
    "--address",
    "-a",
    "addresses",
    multiple=True,
    metavar="HOST",
    help="A name or address of the replica, for the certificate; repeatable.",
)


@click.group()
@click.option(
    "--pki",
    type=click.Path(path_type=Path, file_okay=False),
    help="Folder of the certificates. Default: that of the local cluster here, ./pki, or that of this machine.",
)
@click.pass_context
def certs(context: click.Context, pki: Path | None) -> None:
    """Make, renew and show the certificates of members, nodes and users. Running processes load renewed certificates
    within seconds, without a restart."""
    context.meta[__name__] = Pki(pki) if pki else settings_of(context).pki()


def pki_of_command(context: click.Context) -> Pki:
    """Return the certificates on which a sub-command of ``qd certs`` acts."""
    found: Pki = context.meta[__name__]
    return found


@certs.command()
@click.option("--days", type=_DAYS, default=CA_DAYS, show_default=True, help="How long the CA is valid.")
@click.option("--force", is_flag=True, help="Replace an existing CA. Both are trusted until `retire`.")
@destructive_options
@click.pass_context
@coroutine
async def init(context: click.Context, days: int, force: bool, dry_run: bool, yes: bool) -> None:
    """Make a CA and the administrator's certificate."""
    replaces = pki_of_command(context).exists
    if dry_run and replaces and not force:
        raise ConfigError(f"{pki_of_command(context).folder} has a CA; to replace it, add --force")
    action = f"{'replace the' if replaces else 'make a'} CA in {pki_of_command(context).folder}"
    if not may_proceed(action, dry_run=dry_run, yes=yes or not (replaces and force)):
        return
    made = Pki.create(pki_of_command(context).folder, days=days, force=force)
    _print(made.all())
    err.print(f"keep {made.folder / 'ca.key'} secret: with this key, anybody can make an administrator's certificate")
    if replaces:
        trusted = _trusted(made)
        err.print(
            "The old and the new CA are both trusted now. Next (on machines, prefer `qd certs rotate`):\n"
            f"  1. copy {trusted} to all machines that have a copy, and ca.key to those that have the old one\n"
            "  2. issue a new kubeconfig to each user, and wait two minutes, until pods trust the new CA\n"
            "  3. qd certs renew admin NAME on each machine with ca.key; issue new certificates for the others\n"
            f"  4. qd certs retire, and copy {trusted} again: from then on, certificates of the old CA are "
            "refused"
        )


def _trusted(pki: Pki) -> str:
    """Return the files that determine which certificates are trusted. If there is a file with revocation lists, it
    needs a list for each authority, so it must be copied together with the authorities."""
    return f"{pki.ca} and {pki.revoked.name}" if pki.revoked.is_file() else str(pki.ca)


@certs.group()
def issue() -> None:
    """Make a certificate. It replaces an existing one with the same name, and keeps its addresses, groups, role and
    lifetime unless you give new ones."""


def _authority(context: click.Context) -> Pki:
    if not (pki := pki_of_command(context)).exists:
        raise ConfigError(f"no CA in {pki.folder}. {_WHERE}")
    return pki


@issue.command()
@click.argument("name")
@_names
@_days
@click.pass_context
@coroutine
async def member(context: click.Context, name: str, addresses: tuple[str, ...], days: int | None) -> None:
    """Make a control-plane replica's certificate. It is valid for NAME, localhost and each --address, and for
    connections to other members."""
    _issue_for_machine(_authority(context), identity.member(name), addresses, days)


@issue.command()
@click.argument("name")
@_names
@_days
@click.pass_context
@coroutine
async def node(context: click.Context, name: str, addresses: tuple[str, ...], days: int | None) -> None:
    """Make the certificate of the agent of node NAME. It cannot be used for another node."""
    _issue_for_machine(_authority(context), identity.node(name), addresses, days)


def _issue_for_machine(pki: Pki, who: identity.Identity, addresses: tuple[str, ...], days: int | None) -> None:
    if not addresses:
        earlier = _earlier_certificate(pki, who)
        addresses = tuple(earlier.names) if earlier is not None else ("127.0.0.1",)
    _print([pki.issue(who, list(dict.fromkeys([who.name, "localhost", *addresses])), days=days or pki.days_of(who))])


def _earlier_certificate(pki: Pki, who: identity.Identity) -> Certificate | None:
    """Return the certificate that a new one for this name replaces."""
    path = pki.files(who).cert
    return next((one.certificate for one in pki.all() if one.path == path), None)


def _groups_of(pki: Pki, name: str, given: tuple[str, ...], *, has_role: bool) -> tuple[str, ...]:
    """Return the groups of a user's new certificate. A user who was given a role stays out of the group of all
    other users, unless that group or the administrators' is given."""
    unlimited = {identity.ADMINS, identity.USERS}
    certificate = _earlier_certificate(pki, identity.user(name, given))
    earlier = tuple(certificate.organizations) if certificate is not None else ()
    if has_role:
        return (*(group for group in given or earlier if group not in unlimited), identity.LIMITED)
    if given and identity.LIMITED in earlier and unlimited.isdisjoint(given):
        return (*given, identity.LIMITED)
    return given or earlier


@issue.command()
@click.argument("name")
@click.option(
    "--group", "-g", "groups", multiple=True, help=f"A group of the user; members of {identity.ADMINS} may do anything."
)
@click.option(
    "--role", metavar="NAME", help="The user's role, such as view, edit or admin. A new user without one has no rights."
)
@click.option(
    "--namespace",
    "-n",
    help="With --role: the role applies only in this namespace. Default: that of the earlier role, or all.",
)
@_days
@click.option(
    "--kubeconfig",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Also write a kubeconfig, with the addresses of --endpoints or of the cluster here.",
)
@click.option(
    "--embed-certs/--no-embed-certs",
    default=True,
    show_default=True,
    help="Put the certificate and key into the kubeconfig, or only their paths.",
)
@click.pass_context
@coroutine
async def user(
    context: click.Context,
    name: str,
    groups: tuple[str, ...],
    days: int | None,
    kubeconfig: Path | None,
    embed_certs: bool,
    role: str | None,
    namespace: str | None,
) -> None:
    """Make the certificate of a person or a program. If etcd's authentication is enabled, NAME is the etcd user."""
    if namespace and not role:
        raise click.UsageError("--namespace needs --role")
    if role and (name == ADMIN.name or {identity.ADMINS, identity.USERS}.intersection(groups)):
        raise click.UsageError(f"--role cannot limit the user {ADMIN.name}, {identity.ADMINS} or {identity.USERS}")
    if role or kubeconfig is not None:
        _refuse_other_cluster(context)
    servers = {}
    if kubeconfig is not None:
        if exists(kubeconfig):  # the file may contain the user's other clusters
            raise ConfigError(f"{kubeconfig} exists: use another file name, or remove the file first")
        servers = await _servers(settings_of(context))
    pki = _authority(context)
    who = identity.user(name, _groups_of(pki, name, groups, has_role=bool(role)))
    if role:
        Authority.load(pki.ca, pki.ca.with_suffix(".key"))  # change no binding if the key is missing
        namespace = await bind_role(settings_of(context), who, role, given_namespace(context))
    elif kubeconfig is not None and identity.LIMITED in who.organizations:
        namespace = await namespace_of_role(settings_of(context), who)
    had_certificate = pki.is_current(who)
    issued = pki.issue(who, days=days or pki.days_of(who))
    if role:
        err.print(f"{name} has the role {role} in {f'the namespace {namespace}' if namespace else 'all namespaces'}")
        if had_certificate:
            err.print(f"earlier certificates keep their access; if that is too much, revoke {name} and repeat this")
    elif who.is_admin:
        err.print(f"{name} has full access")
    else:
        err.print(
            f"{name} may do only what bindings grant to this name or its groups; without one, that is nothing. To give "
            f"a role, add --role view, edit or admin, or run `kubectl create rolebinding {name} --user {name} "
            "--clusterrole edit`"
        )
    if kubeconfig is not None:
        text = kubeconfig_of(
            name,
            pki_of_command(context).files(who),
            servers,
            current=next(iter(servers)),
            embed=embed_certs,
            namespace=namespace or "",
        )
        try:
            save(kubeconfig, text)
        except OSError as error:
            raise ConfigError(f"cannot write {kubeconfig}: {error.strerror or error}") from error
        err.print(f"kubectl --kubeconfig {kubeconfig} auth whoami")
    if who != ADMIN:
        await share_local_cluster(pki.folder.parent, name)
    _print([issued])


def _refuse_other_cluster(context: click.Context) -> None:
    """Raise ConfigError if ``KUBECONFIG`` chooses a cluster that shares no authority with the certificates."""
    if (named := settings_of(context).kubeconfig()) is None:
        return
    pki = _authority(context)
    try:
        ours = split_certificates(pki.ca.read_bytes())
        theirs = split_certificates(named.tls.ca.read_bytes()) if named.tls else []
    except OSError as error:
        raise ConfigError(f"cannot read {error.filename}: {error.strerror}") from error
    if set(ours).isdisjoint(theirs):
        raise ConfigError(
            f"context {named.context} of KUBECONFIG does not use the CA in {pki.folder}: choose the cluster "
            "with --endpoints or --folder"
        )


async def _servers(settings: CliSettings) -> dict[str, dict[str, str]]:
    """Return the server of each context in a user's kubeconfig. Raises ConfigError if no cluster was given and there is
    none here."""
    endpoints = settings.resolve_endpoints()
    folder = settings.folder or find_folder()
    given = {endpoint: {"server": f"https://{endpoint}"} for endpoint in endpoints}
    if settings.endpoints:
        return given
    if folder is not None and LocalCluster.exists(folder):
        cluster = LocalCluster.open(folder)
        return servers_of(cluster, await shared_address(cluster, timeout_s=_SHARED_S))
    try:
        return await _servers_of_machines(settings)
    except StatusError as error:
        err.print(f"the cluster does not answer ({error.message}), so the file has the last known replicas")
        return given


async def _servers_of_machines(settings: CliSettings) -> dict[str, dict[str, str]]:
    endpoints, credentials = settings.resolve_endpoints(), settings.credentials()
    async with (
        MembersClient(endpoints, credentials=credentials) as members,
        EtcdClient(endpoints, credentials=credentials) as store,
    ):
        replicas, address = list(map(JoinedReplica.of, await members.members())), await load_address(store)
    servers = contexts_of(sorted(replicas, key=lambda one: (one.client != endpoints[0], one.name)), address)
    if not address and len(servers) > 1:
        first, second, *_ = servers
        err.print(
            f"kubectl uses one machine at a time. If {first} is lost, run `kubectl config use-context {second}`. "
            "For a file that needs no such step, first run: qd address api FREE-ADDRESS"
        )
    return servers


@certs.command()
@click.argument("names", nargs=-1)
@_days
@click.pass_context
@coroutine
async def renew(context: click.Context, names: tuple[str, ...], days: int | None) -> None:
    """Renew the certificates of NAMES (r1, node-1, admin), or all of them, with new keys.

    A CA that was made while the clock was ahead is made valid too.
    """
    pki = pki_of_command(context)
    leaves = [issued for issued in pki.all() if not issued.certificate.is_authority]
    unknown = set(names) - {issued.path.stem for issued in leaves}
    if unknown:
        raise click.UsageError(
            f"no certificate of {', '.join(sorted(unknown))} in {pki.folder}; `qd certs show` lists the names"
        )
    if leaves and pki.backdate():
        err.print(
            f"the CA or its revocation list was not valid yet, and is now: copy {_trusted(pki)} to all machines "
            "and clients that have a copy, and make new join tokens"
        )
    chosen = [issued for issued in leaves if not names or issued.path.stem in names]
    _print([pki.renew(one.path, days=days or pki.days_of(one.certificate.identity)) for one in chosen])


@certs.command()
@click.argument("name")
@click.option("--machine/--user", "is_machine", default=None, help="What NAME is, if both have this name.")
@destructive_options
@click.pass_context
@coroutine
async def revoke(context: click.Context, name: str, is_machine: bool | None, dry_run: bool, yes: bool) -> None:
    """Revoke all certificates of the user or machine NAME, in the whole cluster. This cannot be undone, but a
    certificate that you issue afterwards is valid."""
    pki = _authority(context)
    if not 0 < len(name) <= _NAME_CHARS_MAX or name.startswith((identity.MEMBER_PREFIX, identity.NODE_PREFIX)):
        raise click.UsageError(
            f"NAME must be the plain name of a user or machine, of at most {_NAME_CHARS_MAX} characters"
        )
    holder = Holder.EITHER
    if is_machine is not None:
        holder = Holder.MACHINE if is_machine else Holder.USER
    found = [one for one in pki.all() if one.certificate.common_name in holder.common_names(name)]
    if any(one.certificate.is_authority for one in found):
        raise click.UsageError(f"{name} is the CA: replace it with `qd certs rotate`")
    holders = {Holder.USER if one.certificate.common_name == name else Holder.MACHINE for one in found}
    if len(holders) > 1:
        raise click.UsageError(f"{name} is a user and a machine: add --user or --machine")
    holder = next(iter(holders), holder)
    machine = MachineSettings.load(pki.folder.parent)
    if machine is not None and not machine.replica:
        raise ConfigError("this machine has no administrator's certificate: run this on a control-plane machine")
    if machine is None and holder is Holder.EITHER:
        raise click.UsageError(f"0 certificates of {name} in {pki.folder}; to revoke the name, add --user or --machine")
    if not may_proceed(f"revoke all certificates of {name} for good", dry_run=dry_run, yes=yes):
        return
    if machine is not None:
        await revoke_in_cluster(pki, machine.replicas, name, holder)
        if name == ADMIN.name or name == machine.name:
            return  # the running machine needs its files, and replaces the administrator's certificate itself
    else:
        pki.revocations().revoking(holder.common_names(name), SystemClock().wall_ms()).add_to(pki.revoked_names)
        err.print(f"revoked: if no replica uses this folder, copy {pki.revoked_names} beside the ca.crt of one replica")
    for issued in found:
        try:
            pki.revoke(issued.path)
        except ConfigError as error:
            err.print(f"the name is revoked, but {pki.revoked.name} is unchanged: {error}")


@certs.command()
@output_option
@click.pass_context
@coroutine
async def revoked(context: click.Context, output: str) -> None:
    """List the revoked names. Only certificates that were issued after the shown time are valid."""
    generations = _authority(context).revocations().of_certificates
    rows = [[name, moment_text(generation)] for name, generation in sorted(generations.items())]
    as_json = json.dumps([{"name": name, "revoked": time} for name, time in rows], indent=2)
    click.echo(as_json if output == "json" else table(["NAME", "REVOKED"], rows))


@certs.command()
@click.option(
    "--days",
    type=Seconds(f"{LEAF_DAYS}d", "36500d", unit_s=86_400, is_whole=True),
    default=CA_DAYS,
    show_default=True,
    help="How long the CA is valid.",
)
@click.option(
    "--timeout",
    "timeout_s",
    type=Seconds(),
    default=round(RotationOptions().timeout_s),
    show_default=True,
    help="How long each step waits for all machines.",
)
@click.option(
    "--pod-wait",
    "pods_s",
    type=Seconds(),
    default=round(RotationOptions().pods_s),
    show_default=True,
    help="How long pods get to load the new ca.crt.",
)
@click.option("--without", default="", metavar="NAME,...", help="Lock these machines out if they do not follow.")
@click.option("--force", is_flag=True, help="Lock out every machine that does not follow.")
@click.option(
    "--revoke-tokens",
    is_flag=True,
    help="Also end the tokens of all service accounts. Then restart the pods that use the API.",
)
@destructive_options
@click.pass_context
@coroutine
async def rotate(context: click.Context, /, yes: bool, dry_run: bool, **options: Any) -> None:
    """Replace the CA on all machines while applications serve. All users need new kubeconfigs afterwards.

    If the command is interrupted or a machine is off, the cluster keeps working: run the command again. It remembers
    its options.
    """
    folder = _authority(context).folder.parent
    if (machine := MachineSettings.load(folder)) is None or not has_authority_key(folder):
        raise ConfigError(
            "run this on a machine of `qd server` or `qd join` that has the CA's key. For other clusters, see "
            "`qd certs init --force`"
        )
    if may_proceed("replace the CA, and invalidate the certificates of all users", dry_run=dry_run, yes=yes):
        given = [name for name in options if context.get_parameter_source(name) is ParameterSource.COMMANDLINE]
        qd, chosen = settings_of(context).command_line(), RotationOptions(**options)
        await AuthorityRotation(folder, machine, chosen, SystemClock(), given=given, qd=qd, say=err.print).run()


@certs.command()
@destructive_options
@click.pass_context
@coroutine
async def retire(context: click.Context, dry_run: bool, yes: bool) -> None:
    """Trust only the newest CA. This is the last step of its replacement (`init --force`). Refused while
    certificates of an older CA are in use here."""
    pki = pki_of_command(context)
    action = f"refuse the certificates of all CAs in {pki.ca} but the newest"
    if pki.retire(dry_run=True) and not may_proceed(action, dry_run=dry_run, yes=yes):
        return
    if pki.retire():
        err.print(f"{pki.ca} now contains only the newest CA; copy it to the machines and clients that have a copy")
    else:
        err.print(f"nothing to do: {pki.ca} contains only one CA")


@certs.command()
@output_option
@click.pass_context
@coroutine
async def show(context: click.Context, output: str) -> None:
    """List the certificates and their expiry. Exit code 1 if one is not valid now, or none exists."""
    found = pki_of_command(context).all()
    if not found:
        err.print(f"no certificates in {pki_of_command(context).folder}. {_WHERE}")
        context.exit(1)
    if output == "json":
        click.echo(json.dumps([_as_dict(issued) for issued in found], indent=2))
    else:
        _print(found)
    if not all(issued.certificate.is_valid_at(SystemClock().wall_ms() / 1000) for issued in found):
        context.exit(1)


def _as_dict(issued: IssuedCertificate) -> dict[str, object]:
    certificate = issued.certificate
    return {
        "who": _who(certificate),
        "not_after": dt.datetime.fromtimestamp(certificate.not_after_s, dt.UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
        "seconds_left": int(certificate.not_after_s - SystemClock().wall_ms() / 1000),
        "serial": f"{certificate.serial:x}",
        "names": list(certificate.names),
        "groups": list(certificate.organizations),
        "file": str(issued.path),
    }


def _who(certificate: Certificate) -> str:
    return "authority" if certificate.is_authority else str(certificate.identity)


def _print(found: list[IssuedCertificate]) -> None:
    now_s = SystemClock().wall_ms() / 1000
    rows = []
    for issued in found:
        certificate = issued.certificate
        left_s = certificate.not_after_s - now_s
        ends = dt.datetime.fromtimestamp(certificate.not_after_s, dt.UTC).strftime("%Y-%m-%d %H:%M")
        left = "EXPIRED" if left_s <= 0 else f"{left_s / 86_400:.0f}d"
        left = "NOT VALID YET" if now_s < certificate.not_before_s else left
        names = ",".join(certificate.names) or ",".join(certificate.organizations) or "-"
        who = "CA" if certificate.is_authority else _who(certificate)
        rows.append([who, ends, left, f"{certificate.serial:x}"[:16], names, str(issued.path)])
    click.echo(table(["WHO", "ENDS (UTC)", "LEFT", "SERIAL", "NAMES OR GROUPS", "FILE"], rows))
