"""The entry point of the command: global options, and sub-commands that are imported on demand.

Importing a sub-command's module is slow (grpc, protobuf, rich). So it is imported only when the sub-command is used,
and ``qd --help`` and shell completion stay fast.
"""

from __future__ import annotations

import errno
import io
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from controlplane.base.files.whole_writes import buffer_stdout
from controlplane.qd.cli.hidden_arguments import hide_secrets
from controlplane.qd.cli.lazy import LazyGroup
from controlplane.qd.cli_common.options import offer_namespaces

__all__ = ["cli", "main"]

#: Maps each command's name to its module, its attribute there, and one line of help.
_COMMANDS: dict[str, tuple[str, str, str]] = {
    "server": ("controlplane.qd.cli.server", "server", "Start a new cluster on this machine, or run the machine again"),
    "join": ("controlplane.qd.cli.join", "join", "Add this machine to a running cluster"),
    "token": ("controlplane.qd.cli.token", "token", "Make, list and revoke tokens for joining machines"),
    "upgrade": ("controlplane.qd.cli.upgrade", "upgrade", "Upgrade this machine to the installed release"),
    "doctor": ("controlplane.qd.cli.doctor", "doctor", "Check this machine, or collect logs for a bug report"),
    "uninstall": ("controlplane.qd.cli.uninstall", "uninstall", "Remove this machine and all its data"),
    "address": (
        "controlplane.qd.cli.address",
        "address",
        "Give the API and applications addresses that survive machines",
    ),
    "get": ("controlplane.qd.cli.get", "get", "Show objects, as a table, YAML or JSON"),
    "describe": ("controlplane.qd.cli.describe", "describe", "Show one object in full, with its events"),
    "apply": ("controlplane.qd.cli.write", "apply", "Create or update objects from manifests"),
    "delete": ("controlplane.qd.cli.write", "delete", "Delete objects"),
    "scale": ("controlplane.qd.cli.write", "scale", "Set the number of replicas of a Deployment or ReplicaSet"),
    "rollout": ("controlplane.qd.cli.rollout", "rollout", "Follow, undo, pause and restart rollouts of a Deployment"),
    "logs": ("controlplane.qd.cli.logs", "logs", "Print the logs of a pod's container"),
    "events": ("controlplane.qd.cli.get", "events", "List events, oldest first"),
    "cordon": ("controlplane.qd.cli.nodes", "cordon", "Mark nodes unschedulable"),
    "uncordon": ("controlplane.qd.cli.nodes", "uncordon", "Mark nodes schedulable"),
    "drain": ("controlplane.qd.cli.nodes", "drain", "Cordon a node and evict its pods"),
    "forecast": ("controlplane.qd.cli.forecast", "forecast", "Show what happens if a machine fails or is drained"),
    "rebalance": ("controlplane.qd.cli.rebalance", "rebalance", "Spread the pods of Deployments over the nodes"),
    "images": ("controlplane.qd.cli.images", "images", "List, pull and remove images of this machine's nodes"),
    "status": ("controlplane.qd.cli.status", "status", "Show control-plane replicas, nodes and pods of the cluster"),
    "timeline": ("controlplane.qd.cli.timeline", "timeline", "Show what has happened in the last 30 days"),
    "console": ("chaos.console", "console", "Show the cluster live in a browser"),
    "prometheus": ("controlplane.qd.cli.prometheus", "prometheus", "Print a configuration for Prometheus, or run it"),
    "failpoints": ("controlplane.qd.cli.failpoints", "failpoints", "List the failpoints that tests can arm"),
    "recover": (
        "controlplane.qd.cli.recover",
        "recover",
        "Rebuild the cluster from a surviving replica after a majority is lost for good",
    ),
    "member": ("controlplane.qd.cli.member", "member", "List, add, remove and promote control-plane replicas"),
    "leader": ("controlplane.qd.cli.member", "leader", "Move the leader to another control-plane replica"),
    "store": ("controlplane.qd.cli.store", "store", "Move the cluster to etcd, or back to the built-in store"),
    "diff": ("controlplane.qd.cli.diff", "diff", "Show how the cluster differs from a snapshot"),
    "backup": ("controlplane.qd.cli.backup", "backup", "Back up the cluster with its volumes, and restore them"),
    "snapshot": ("controlplane.qd.cli.snapshot", "snapshot", "Save, verify and restore snapshots of the whole state"),
    "certs": ("controlplane.qd.cli.certs", "certs", "Make, revoke and replace certificates"),
    "local": ("controlplane.qd.cli.local", "local", "Run a whole cluster on this machine"),
    "envtest": ("controlplane.envtest.cli", "envtest", "Run the tests of an operator on a control plane of their own"),
    "chaos": ("chaos.cli", "chaos", "Test your application, or the cluster, under faults"),
    "operator": ("controlplane.testing.operators.cli", "operator", "Find bugs of an operator by injecting faults"),
    "verify": ("chaos.verify", "verify", "Check a recorded history, also one of another store"),
    "examples": ("controlplane.qd.cli.examples", "examples", "Write the example manifests"),
    "proto": ("controlplane.qd.cli.proto", "proto", "Write the proto files for gRPC clients"),
    "completion": ("controlplane.qd.cli.completion", "completion", "Print the shell completion script"),
    "api-resources": ("controlplane.qd.cli.get", "api_resources", "List the kinds that the cluster serves"),
}

_SECTIONS = {
    "Start here": ("local", "examples", "apply", "get", "status", "console"),
    "Test applications, operators and clusters": ("chaos", "forecast", "operator", "envtest", "verify", "failpoints"),
    "Work with objects": ("describe", "logs", "events", "scale", "rollout", "delete", "api-resources"),
    "Set up machines": ("server", "token", "join", "address", "doctor", "upgrade", "uninstall"),
    "Maintain nodes": ("cordon", "uncordon", "drain", "rebalance", "images"),
    "Maintain the control plane": ("timeline", "member", "leader", "store", "certs", "prometheus"),
    "Back up and recover": ("backup", "snapshot", "diff", "recover"),
}

#: Commands that run or manage the processes of a machine, with namespaces, cgroups and /proc.
_LINUX_ONLY = ("server", "join", "upgrade", "doctor", "uninstall", "images", "local", "chaos", "operator")

#: Commands that exist only in kubectl.
_KUBECTL = (
    "annotate", "attach", "auth", "autoscale", "cp", "create", "debug", "edit", "exec", "explain", "expose", "label",
    "patch", "port-forward", "proxy", "replace", "run", "set", "taint", "top", "wait",
)  # fmt: skip
_HINTS = {name: f"Use kubectl: KUBECONFIG=.quarterdeck/kubeconfig kubectl {name} ..." for name in _KUBECTL}

_EPILOG = """
Use kubectl for pods and all other objects, with KUBECONFIG=.quarterdeck/kubeconfig. The most common kubectl
commands are also here, for machines without it.

A command refuses a global option if it cannot honour it. A command that changes anything also refuses if KUBECONFIG
names another cluster than this folder or machine; then choose with --folder or --endpoints.

Commands that report have -o json. Commands that destroy have --dry-run, and ask on a terminal unless you add --yes.
Durations look like 90 (seconds), 500ms, 5m, 1h30m or 7d.
"""
_FILE = click.Path(path_type=Path, dir_okay=False, exists=True)


def _show_version(context: click.Context, _parameter: click.Parameter, asked: bool) -> None:
    if asked:
        from controlplane.base.processes.process import version  # this function reads all source files

        click.echo(f"quarterdeck, version {version()}")
        context.exit()


@click.group(
    cls=LazyGroup,
    table=_COMMANDS,
    hints=_HINTS,
    sections=_SECTIONS,
    epilog=_EPILOG,
    linux_only=_LINUX_ONLY,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
)
@click.option(
    "--version", is_flag=True, expose_value=False, is_eager=True, callback=_show_version, help="Show the version."
)
@click.option(
    "--endpoints",
    "-e",
    envvar="QD_ENDPOINTS",
    show_envvar=True,
    metavar="HOST:PORT,...",
    help="Endpoints of the control-plane replicas. Default: the cluster of this folder, this machine or KUBECONFIG.",
)
@click.option(
    "--folder",
    envvar="QD_FOLDER",
    show_envvar=True,
    type=click.Path(path_type=Path, file_okay=False),
    help="Folder of the local cluster. Default: the nearest .quarterdeck.",
)
@click.option(
    "--ca",
    envvar=["QD_CACERT", "QUARTERDECK_CACERT"],
    show_envvar=True,
    type=_FILE,
    help="CA certificate of the replicas.",
)
@click.option(
    "--cert",
    envvar=["QD_CERT", "QUARTERDECK_CERT"],
    show_envvar=True,
    type=_FILE,
    help="Your certificate. Default: the local cluster's administrator.",
)
@click.option(
    "--key", envvar=["QD_KEY", "QUARTERDECK_KEY"], show_envvar=True, type=_FILE, help="The key of your certificate."
)
@click.option(
    "--namespace",
    "-n",
    envvar="QD_NAMESPACE",
    show_envvar=True,
    shell_complete=offer_namespaces,
    help="Namespace. A command that cannot be limited to one refuses it.",
)
@click.pass_context
def cli(context: click.Context, /, **said: Any) -> None:
    """Quarterdeck: a Raft-replicated, highly available control plane in the shape of Kubernetes."""
    from controlplane.qd.cli_common.common import CliSettings

    context.obj = CliSettings.said(context.obj, **said)


def main() -> None:
    """The entry point of the ``quarterdeck`` and ``qd`` commands.

    The process exits as soon as its command has ended. A normal shutdown of the interpreter would take a sixth of the
    time of a short command.
    """
    arguments = hide_secrets()
    code = 0
    buffer_stdout()
    _speak_utf8()
    # grpc reads this variable when it is imported. It would log each failed connection attempt, and hide the messages
    # of the command.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    try:
        try:
            cli(arguments, prog_name="qd")
        except SystemExit as end:
            if not isinstance(end.code, int | None):
                raise  # the code is a text to print
            code = end.code or 0
        with suppress(BrokenPipeError):  # the program that reads the output has ended
            sys.stdout.flush()
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        click.echo("error: the output is incomplete: no space left on the device", err=True)
        code = 1
    sys.stderr.flush()
    os._exit(code)


def _speak_utf8() -> None:
    """Print UTF-8 whatever the locale is, because files are also read as UTF-8. So ``qd get -o yaml >F`` and ``qd apply
    -f F`` use the same text.

    For a terminal, use the terminal's own encoding, and escape characters that it lacks.
    """
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(encoding=None if stream.isatty() else "utf-8", errors="backslashreplace")
