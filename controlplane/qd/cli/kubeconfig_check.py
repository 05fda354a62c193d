"""Compares ``KUBECONFIG`` with the cluster of this folder, of this machine, or of the variables of ``qd``.

A shared CA does not prove that two addresses lead to one cluster, because a restored copy has the same CA. So the
replica behind an unknown address is asked for its cluster id.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from dataclasses import replace
from typing import Final

import click
import grpc

from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.security.pki import split_certificates
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusRequest
from controlplane.pb.quarterdeck.v1.operator_pb2_grpc import OperatorStub
from controlplane.qd.cli.global_options import command_name
from controlplane.qd.cli.global_rules import AS_IN_KUBECTL, is_reading
from controlplane.qd.cli_common.common import EXIT_USAGE, CliSettings, err, fail, find_folder, settings_of
from controlplane.qd.cli_common.folder_endpoints import addresses_of
from controlplane.qd.cli_common.kubeconfig import CurrentContext, current_context
from controlplane.qd.machine.settings import default_folder
from controlplane.transport.channel import new_channel
from controlplane.transport.tls import Reloader

__all__ = ["with_kubeconfig"]

_ANSWER_S: Final = 3.0


def with_kubeconfig(context: click.Context) -> CliSettings:
    """Return a command's settings with the namespace and the user of ``KUBECONFIG``, if that names the same cluster.

    Otherwise a command that only reads says which cluster it uses, and every other command ends.
    """
    settings = settings_of(context)
    try:
        endpoints = settings.resolve_endpoints()
        credentials = settings.credentials()
    except QuarterdeckError:  # the command reports this if it needs the cluster
        return settings
    try:
        if (current := current_context(os.environ["KUBECONFIG"])) is None:
            return settings
        _require_same_cluster(settings, endpoints, credentials, current)
    except ConfigError as error:
        _report(context, str(error))
        return settings
    settings = replace(settings, context_namespace=current.namespace)
    if credentials is None or settings.tls is not None or command_name(context) not in AS_IN_KUBECTL:
        return settings
    try:
        return replace(settings, context_tls=current.user_files(credentials.files.ca))
    except ConfigError as error:
        if not is_reading(context):
            fail(
                f"qd cannot act as the user of KUBECONFIG: {error}\nGive --folder to act as the administrator",
                EXIT_USAGE,
            )
        err.print(f"reading as the administrator, and not as the user of KUBECONFIG: {error}")
        return settings


def _report(context: click.Context, difference: str) -> None:
    settings = settings_of(context)
    if settings.endpoints:
        option = f"--endpoints {','.join(settings.endpoints)}"
        cluster = "the cluster of QD_ENDPOINTS"
    else:
        folder = (settings.folder or find_folder() or default_folder()).absolute()
        option = f"--folder {folder}"
        cluster = f"the cluster in {folder}"
    if not is_reading(context):
        fail(
            f"`qd {command_name(context)}` would change {cluster}, which does not match KUBECONFIG: {difference}\n"
            f"For {cluster}, run `qd {option} ...`, or unset KUBECONFIG. For the cluster of KUBECONFIG, use kubectl, "
            "or give --endpoints, --ca, --cert and --key",
            EXIT_USAGE,
        )
    err.print(f"using {cluster}, and not KUBECONFIG: {difference}")


def _require_same_cluster(
    settings: CliSettings, endpoints: list[str], credentials: Reloader | None, current: CurrentContext
) -> None:
    """Raise ConfigError unless the context leads to the cluster of the settings."""
    scheme, server = current.cluster.server()
    other = ConfigError(f"its context {current.name} names another cluster, at {server}")
    if (scheme == "https") != (credentials is not None):
        raise other
    theirs = current.authorities()
    if credentials is not None and theirs and theirs.isdisjoint(split_certificates(credentials.files.ca.read_bytes())):
        raise other
    local = settings.local_at(endpoints)
    known = [*local.spec.endpoints, local.spec.api_address] if local is not None else endpoints
    if addresses_of([server]) <= addresses_of(known):
        return
    their_id = asyncio.run(_cluster_id([server], credentials, current.cluster.fields.text("tls-server-name")))
    own_id = asyncio.run(_cluster_id(endpoints, credentials)) if their_id else None
    if own_id is None:
        silent = ", ".join(endpoints) if their_id else server
        raise ConfigError(f"its context {current.name} may name another cluster; got no cluster id from {silent}")
    if own_id != their_id:
        raise other


async def _cluster_id(endpoints: list[str], credentials: Reloader | None, server_name: str = "") -> int | None:
    """Return the cluster id from the first replica that answers, or None if none does."""
    for endpoint in endpoints:
        with suppress(grpc.aio.AioRpcError):
            async with new_channel(endpoint, credentials=credentials, server_name=server_name) as channel:
                return int((await OperatorStub(channel).Status(StatusRequest(), timeout=_ANSWER_S)).cluster_id)
    return None
