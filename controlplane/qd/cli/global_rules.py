"""What each command does with each global option. ``global_options`` enforces these rules.

A command that acts on a folder accepts endpoints and certificates that belong to this folder, because they then change
nothing. So a script can give the same options to all of its commands.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import click

from controlplane.base.errors import QuarterdeckError
from controlplane.qd.cli.global_options import (
    HONOURED,
    IRRELEVANT,
    CommandRules,
    Refusal,
    Rule,
    Use,
    command_name,
    decide,
    is_typed,
)
from controlplane.qd.cli_common.common import find_folder, settings_of
from controlplane.qd.cli_common.folder_endpoints import addresses_of, endpoints_in
from controlplane.qd.local_cluster.cluster import FOLDER, LocalCluster
from controlplane.qd.local_cluster.spec import plan

__all__ = ["AS_IN_KUBECTL", "RULES", "is_reading"]

#: Returns the folder on which a command acts.
_Folder = Callable[[click.Context], Path]


# -- the folders on which commands act ---------------------------------------------------------------------------------


def _local_folder(context: click.Context) -> Path:
    return settings_of(context).folder or find_folder() or Path(FOLDER)


def _started_folder(context: click.Context) -> Path:
    """Commands that may create a local cluster do not search the parent folders."""
    return settings_of(context).folder or Path(FOLDER)


def _machine_folder(context: click.Context) -> Path:
    from controlplane.qd.machine.settings import default_folder  # a slow import: cryptography

    return context.params.get("data_dir") or settings_of(context).folder or default_folder()


def _nearest_folder(context: click.Context) -> Path:
    """Return the folder of the local cluster, or else that of the machine."""
    return context.params.get("data_dir") or settings_of(context).folder or find_folder() or _machine_folder(context)


# -- comparing options with a folder -----------------------------------------------------------------------------------


def _is_copy(file: Path, original: Path) -> bool:
    try:
        return file.read_bytes() == original.read_bytes()
    except OSError:
        return False


def _other_endpoints(folder: Path, advice: str) -> Refusal:
    return Refusal(f"it acts on {folder}, to which these endpoints do not belong", advice)


def _own_endpoints(folder_of: _Folder, advice: str = "Leave out the option, or choose a cluster with --folder") -> Rule:
    """Accept only endpoints of the cluster on which the command acts anyway."""

    def rule(context: click.Context) -> Use | Refusal:
        folder = folder_of(context)
        is_own = addresses_of(settings_of(context).endpoints) <= endpoints_in(folder)
        return IRRELEVANT if is_own else _other_endpoints(folder, advice)

    return rule


def _started_endpoints(context: click.Context) -> Use | Refusal:
    """Accept the endpoints of the cluster that the command starts, even if it does not exist yet."""
    folder = _started_folder(context)
    own = endpoints_in(folder)
    if not own:
        with suppress(QuarterdeckError):  # the command itself reports wrong numbers
            spec = plan(**{name: context.params[name] for name in ("replicas", "nodes", "port_base", "store", "hosts")})
            own = addresses_of([*spec.endpoints, spec.api_address])
    is_own = addresses_of(settings_of(context).endpoints) <= own
    return IRRELEVANT if is_own else _other_endpoints(folder, "Leave out the option, or choose a cluster with --folder")


def _this_machine(folder_of: _Folder) -> Rule:
    """Accept only endpoints that cannot mean another machine: they include this machine's replica, or all replicas."""

    def rule(context: click.Context) -> Use | Refusal:
        from controlplane.qd.machine.settings import MachineSettings  # a slow import: cryptography

        folder, given = folder_of(context), addresses_of(settings_of(context).endpoints)
        own = endpoints_in(folder)
        with suppress(QuarterdeckError, OSError):
            if LocalCluster.exists(folder) and given <= own:
                return IRRELEVANT
            machine = MachineSettings.load(folder)
            if machine is not None and (given == own or (machine.replica and addresses_of([machine.client]) <= given)):
                return IRRELEVANT
        return Refusal("it acts only on this machine", "Run it on the machine that you mean, without the option")

    return rule


def _administrator(folder_of: _Folder) -> Rule:
    """Accept only the certificate that the command uses anyway."""

    def rule(context: click.Context) -> Use | Refusal:
        from controlplane.qd.machine.settings import pki_of  # a slow import: cryptography

        folder, tls = folder_of(context), settings_of(context).tls
        if tls is not None and _is_copy(tls.cert, pki_of(folder).admin.cert):
            return IRRELEVANT
        return Refusal(f"it acts as the administrator of the cluster in {folder}", "Leave out these options")

    return rule


def _if(option: str, given: Rule, otherwise: Rule) -> Rule:
    """Choose a rule by whether an option or argument of the command has a value."""
    return lambda context: decide(given if context.params[option] else otherwise, context)


def _harmless(rule: Rule) -> Rule:
    """Only warn about the variable, because the command does no harm without it."""

    def lenient(context: click.Context) -> Use | Refusal:
        decision = decide(rule, context)
        return replace(decision, variable="warn") if isinstance(decision, Refusal) else decision

    return lenient


def _only_starting(rules: CommandRules) -> CommandRules:
    """Return the rules of a command that starts processes here, and destroys nothing."""
    return replace(rules, endpoints=_harmless(rules.endpoints), cert=_harmless(rules.cert))


def _only_default(refusal: Refusal) -> Rule:
    """Accept only the namespace ``default``."""
    return lambda context: IRRELEVANT if settings_of(context).namespace == "default" else refusal


def _data_dir(context: click.Context) -> Use | Refusal:
    data_dir, folder = context.params["data_dir"], settings_of(context).folder
    if data_dir is None or folder is None or data_dir.resolve() == folder.resolve():
        return HONOURED
    return Refusal(f"--data-dir names another folder, {data_dir}", "Leave out one of the two options", "ignore")


# -- qd certs ----------------------------------------------------------------------------------------------------------


def _given_pki(context: click.Context) -> Path | None:
    """Return ``--pki``, which is an option of the group."""
    if "pki" not in context.params:
        return None if context.parent is None else _given_pki(context.parent)
    pki: Path | None = context.params["pki"]
    return pki


def _pki_folder(context: click.Context) -> Use | Refusal:
    pki, folder = _given_pki(context), settings_of(context).folder
    if pki is None or folder is None or pki.resolve().parent == folder.resolve():
        return HONOURED
    return Refusal(f"--pki names another folder, {pki}", "Leave out one of the two options", "ignore")


def _pki_authority(context: click.Context) -> Use | Refusal:
    """Accept a certificate if ``--pki`` says which authority is meant, or if ``--ca`` is the command's authority."""
    from controlplane.qd.cli.certs import pki_of_command  # a slow import: cryptography

    pki, tls = pki_of_command(context), settings_of(context).tls
    if _given_pki(context) is not None or (tls is not None and _is_copy(tls.ca, pki.ca)):
        return IRRELEVANT
    return Refusal(f"it acts on the files in {pki.folder}", "Choose the CA with `qd certs --pki FOLDER`")


def _pki_kubeconfig(context: click.Context) -> Use | Refusal:
    return HONOURED if _given_pki(context) is None or context.params.get("role") else IRRELEVANT


def _pki_endpoints(context: click.Context) -> Use | Refusal:
    from controlplane.qd.cli.certs import pki_of_command  # a slow import: cryptography

    folder = pki_of_command(context).folder
    is_own = addresses_of(settings_of(context).endpoints) <= endpoints_in(folder.parent)
    if is_own or _pki_authority(context) is IRRELEVANT:
        return IRRELEVANT
    return _other_endpoints(folder, "Choose the CA with `qd certs --pki FOLDER`")


# -- single commands ---------------------------------------------------------------------------------------------------


def _typed_namespace(otherwise: str) -> Rule:
    """Accept a namespace only from the command line. ``otherwise`` says what the command does without one."""
    refusal = Refusal(f"{otherwise}, unless --namespace is on the command line")
    return lambda context: HONOURED if is_typed(context, "namespace") or context.params.get("namespace") else refusal


def _for_application(rule: Rule) -> Rule:
    """Apply a rule only if ``qd chaos describe`` looks for an application in the local cluster."""

    def for_namespace(context: click.Context) -> Use | Refusal:
        namespace = context.params["namespace"] or settings_of(context).namespace
        return IRRELEVANT if namespace in ("", "default") else decide(rule, context)

    return _if("workloads", rule, _if("urls", rule, for_namespace))


# -- the rules ---------------------------------------------------------------------------------------------------------

#: Commands that connect to a cluster, and work in a namespace.
_NAMESPACED: Final = CommandRules(endpoints=HONOURED, folder=HONOURED, cert=HONOURED, namespace=HONOURED)
#: Commands that connect to a cluster, and deal with things that have no namespace, such as nodes and replicas.
_CLUSTER: Final = replace(_NAMESPACED, namespace=IRRELEVANT)
#: Commands that use only their own arguments, and no cluster.
_OFFLINE: Final = CommandRules(IRRELEVANT, IRRELEVANT, IRRELEVANT, IRRELEVANT, kubeconfig=IRRELEVANT)
#: Commands that manage the processes of the local cluster, without a connection.
_LOCAL: Final = replace(_OFFLINE, endpoints=_own_endpoints(_local_folder), folder=HONOURED)
_LOCAL_ADMIN: Final = replace(_LOCAL, cert=_administrator(_local_folder))
#: Commands that start the local cluster if it does not run.
_STARTING: Final = replace(_LOCAL, endpoints=_started_endpoints, cert=_administrator(_started_folder))
#: Commands that run or change the machine of `qd server` or `qd join`.
_MACHINE: Final = replace(
    _OFFLINE, endpoints=_this_machine(_machine_folder), folder=_data_dir, cert=_administrator(_machine_folder)
)
_CERTS: Final = CommandRules(_pki_endpoints, _pki_folder, _pki_authority, IRRELEVANT, _pki_kubeconfig)

_OWN_CLUSTER: Final = Refusal(
    "it uses a temporary cluster of its own", "Leave out the options that choose a cluster", "ignore"
)
_TEMPORARY: Final = replace(_OFFLINE, endpoints=_OWN_CLUSTER, folder=_OWN_CLUSTER, cert=_OWN_CLUSTER)

_WITH_AGENTS: Final = _own_endpoints(_local_folder, "For another cluster, use `qd chaos run --agents HOST:PORT,...`")
#: Chaos commands that act on the local cluster, or on the cluster of ``--agents``.
_CHAOS: Final = replace(
    _NAMESPACED,
    endpoints=_if("agents", HONOURED, _WITH_AGENTS),
    cert=_if("agents", HONOURED, _LOCAL_ADMIN.cert),
    kubeconfig=IRRELEVANT,
)
_ONLY_WEB: Final = Refusal("it tests only default/web", "For your application, use: qd chaos run")


def _whole_cluster(reason: str, advice: str = "Leave out the option") -> CommandRules:
    """Return the rules of a command that connects to a cluster, and affects the objects of all namespaces."""
    return replace(_CLUSTER, namespace=Refusal(reason, advice))


def _backups(argument: str) -> CommandRules:
    """Return the rules of a command that reads the backups of the local cluster, unless an argument names others."""
    endpoints = _own_endpoints(_nearest_folder, "Give the folder or URL of that cluster's backups")
    here = _if(argument, IRRELEVANT, HONOURED)
    return replace(_OFFLINE, endpoints=_if(argument, IRRELEVANT, endpoints), folder=here, kubeconfig=here)


def _all(rules: CommandRules, *names: str) -> dict[str, CommandRules]:
    return dict.fromkeys(names, rules)


def _verbs(rules: CommandRules, group: str, verbs: str) -> dict[str, CommandRules]:
    return _all(rules, *(f"{group} {verb}" for verb in verbs.split()))


_FOR_ONE_NAMESPACE: Final = "To restore one namespace, use `qd backup restore` or `qd snapshot restore` with -n"
_RESTORES_ALL: Final = Refusal("it restores the whole cluster", _FOR_ONE_NAMESPACE)
_WITH_OTHER: Final = _if("other", IRRELEVANT, HONOURED)
_FOREIGN: Final = Refusal("it reads the cluster that --kubeconfig, --context or --file names", variable="ignore")
_WITH_NAME: Final = _if("name", IRRELEVANT, HONOURED)
_RESTORED_NAMESPACE: Final = _if("objects", HONOURED, _typed_namespace("it restores the whole cluster"))
_ALL_BACKUPS: Final = Refusal("backups always cover all namespaces")


def _unless_foreign(foreign: Rule) -> Rule:
    """Apply a rule if ``qd forecast`` reads the cluster of its own options."""
    return _if("kubeconfig", foreign, _if("kube_context", foreign, _if("files", foreign, HONOURED)))


_FORECAST: Final = _unless_foreign(_FOREIGN)

#: Maps the words of each command to its rules.
RULES: Final[dict[str, CommandRules]] = {
    # objects
    **_all(_NAMESPACED, "get", "describe", "apply", "delete", "scale", "logs", "events", "console"),
    **_verbs(_NAMESPACED, "rollout", "status history undo restart pause resume"),
    "rebalance": replace(_NAMESPACED, namespace=_if("auto", Refusal("--auto applies to the whole cluster"), HONOURED)),
    # the cluster and its nodes
    **_all(_CLUSTER, "status", "api-resources", "cordon", "uncordon", "leader move", "store move"),
    **_verbs(_CLUSTER, "address", "add api list remove"),
    **_verbs(_CLUSTER, "member", "add list promote remove update"),
    **_verbs(_CLUSTER, "token", "create list revoke"),
    "drain": _whole_cluster("it evicts the pods of all namespaces from the node"),
    "timeline": _CLUSTER,
    "forecast": CommandRules(
        _FORECAST, _FORECAST, _FORECAST, Refusal("it covers all namespaces"), _unless_foreign(IRRELEVANT)
    ),
    "prometheus": replace(
        _CLUSTER, endpoints=_if("run", _LOCAL.endpoints, HONOURED), cert=_if("run", IRRELEVANT, HONOURED),
        kubeconfig=_if("run", IRRELEVANT, HONOURED),
    ),
    # backups and snapshots
    **_verbs(_NAMESPACED, "backup", "list status restore undo accept"),
    **_verbs(replace(_CLUSTER, namespace=_ALL_BACKUPS), "backup", "enable disable adopt"),
    **_verbs(replace(_CLUSTER, namespace=_harmless(_ALL_BACKUPS)), "backup", "now trial"),
    "backup move": _whole_cluster("it restores the volumes of all namespaces on these nodes", _FOR_ONE_NAMESPACE),
    "diff": CommandRules(_WITH_OTHER, _WITH_OTHER, _WITH_OTHER, HONOURED, _WITH_OTHER),
    "snapshot restore": CommandRules(_WITH_NAME, _WITH_NAME, _WITH_NAME, _RESTORED_NAMESPACE, _WITH_NAME),
    "snapshot save": _whole_cluster(
        "a snapshot contains all namespaces", "Leave out the option; `qd -n NAME snapshot export` extracts one later"
    ),
    "snapshot cut": _CLUSTER,
    "snapshot import": replace(_NAMESPACED, namespace=_typed_namespace("it imports all namespaces")),
    "snapshot export": replace(_OFFLINE, namespace=HONOURED),
    "snapshot list": _backups("place"),
    "snapshot inspect": _backups("path"),
    "snapshot prune": replace(_backups("place"), namespace=Refusal("it removes snapshots of all namespaces")),
    **_verbs(_OFFLINE, "snapshot", "verify keygen"),
    "recover": replace(_OFFLINE, namespace=_RESTORES_ALL),
    # this machine
    "server": replace(_only_starting(_MACHINE), namespace=_if("source", _RESTORES_ALL, IRRELEVANT)),
    "join": _only_starting(_MACHINE),
    "upgrade": replace(_MACHINE, folder=HONOURED),
    "uninstall": replace(
        _MACHINE,
        namespace=Refusal("it removes this machine with all its data", "To delete a namespace, use `qd delete`"),
    ),
    "doctor": CommandRules(
        _if("bundle", HONOURED, _this_machine(_nearest_folder)), _data_dir, _if("bundle", HONOURED, IRRELEVANT),
        IRRELEVANT, kubeconfig=IRRELEVANT,
    ),
    **_all(
        replace(_LOCAL, endpoints=_this_machine(_nearest_folder)), "images", "images list", "images pull", "images rm"
    ),
    **_verbs(_CERTS, "certs", "init renew retire revoke revoked rotate show"),
    **_verbs(_CERTS, "certs issue", "member node"),
    "certs issue user": replace(
        _CERTS,
        endpoints=_if("kubeconfig", HONOURED, _if("role", HONOURED, _pki_endpoints)),
        folder=_if("kubeconfig", HONOURED, _if("role", HONOURED, _pki_folder)),
        namespace=_if(
            "role", _typed_namespace("it gives the role in all namespaces"),
            Refusal("a certificate is valid in all namespaces", "Add --role"),
        ),
    ),
    # the local cluster
    **_verbs(_LOCAL, "local", "down status stop kill"),
    **_verbs(_only_starting(_LOCAL), "local", "start add-node"),
    **_verbs(_LOCAL_ADMIN, "local", "env remove-node"),
    "local up": replace(
        _only_starting(_STARTING),
        namespace=_if(
            "manifest",
            _only_default(Refusal("--apply uses the namespace default", "Run `qd -n NAME apply` afterwards")),
            IRRELEVANT,
        ),
    ),
    # faults and tests
    **_verbs(_CHAOS, "chaos", "run heal"),
    **_verbs(replace(_STARTING, namespace=_only_default(_ONLY_WEB)), "chaos", "demo soak"),
    "chaos describe": CommandRules(
        _for_application(_LOCAL.endpoints), _for_application(HONOURED), _for_application(_LOCAL_ADMIN.cert), HONOURED,
        kubeconfig=IRRELEVANT,
    ),
    "chaos list": CommandRules(
        _if("faults", _CHAOS.endpoints, IRRELEVANT), _if("faults", HONOURED, IRRELEVANT),
        _if("faults", _CHAOS.cert, IRRELEVANT), IRRELEVANT, kubeconfig=IRRELEVANT,
    ),
    "chaos report": replace(
        _OFFLINE,
        endpoints=_if(
            "folder", IRRELEVANT,
            _if("agents", IRRELEVANT, _own_endpoints(_local_folder, "Give the folder of the run, or --agents")),
        ),
        folder=_if("folder", IRRELEVANT, HONOURED),
    ),
    "chaos app": replace(_TEMPORARY, folder=HONOURED, namespace=HONOURED),
    "operator test": replace(
        _TEMPORARY,
        namespace=_only_default(Refusal("it takes namespaces from the manifests", "Name it there", "ignore")),
    ),
    **_verbs(_TEMPORARY, "envtest", "env run start"),
    **_all(_OFFLINE, "chaos agent", "verify", "completion", "examples", "failpoints", "proto"),
}  # fmt: skip

#: Commands that kubectl has too. As kubectl does, they act as the user of ``KUBECONFIG``.
AS_IN_KUBECTL: Final = frozenset({
    "get", "describe", "apply", "delete", "scale", "logs", "events", "api-resources", "cordon", "uncordon", "drain",
    *(name for name in RULES if name.startswith("rollout ")),
})  # fmt: skip

#: Commands that change no cluster, machine, certificate or backup. A command that is missing here counts as dangerous.
_READING: Final = frozenset({
    "get", "describe", "logs", "events", "api-resources", "console", "status", "timeline", "forecast", "prometheus",
    "diff", "doctor", "verify", "completion", "examples", "failpoints", "proto", "images", "images list",
    "rollout status", "rollout history", "address list", "member list", "token list", "backup list", "backup status",
    "snapshot save", "snapshot export", "snapshot list", "snapshot inspect", "snapshot verify", "snapshot keygen",
    "certs show", "certs revoked", "local status", "local env",
    "chaos describe", "chaos list", "chaos report",
})  # fmt: skip


def is_reading(context: click.Context) -> bool:
    """Whether a command only reads. A dry run does not count, because it must predict a refusal of the real run."""
    name = command_name(context)
    if name == "address api":
        return not (context.params["host"] or context.params["remove"])
    return name in _READING or (name == "rebalance" and context.params["auto"] == "show")
