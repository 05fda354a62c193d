"""``qd snapshot cut`` makes replicas save a snapshot in their own data directories now, and delete the log entries that
it covers."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from typing import Final

import click

from controlplane.base.errors import Code, ConfigError, StatusError
from controlplane.client import OperatorClient
from controlplane.pb.quarterdeck.v1 import operator_pb2
from controlplane.qd.cli_common.common import EXIT_REFUSED, EXIT_UNREACHABLE, CliSettings, coroutine, fail, settings_of
from controlplane.qd.cli_common.options import output_option
from controlplane.qd.cli_common.tables import table

_TRIES: Final = 3
_AGAIN_S: Final = 0.5


@click.command()
@click.argument("replicas", nargs=-1, metavar="[REPLICA]...")
@output_option
@click.pass_context
@coroutine
async def cut(context: click.Context, replicas: Sequence[str], output: str) -> None:
    """Make replicas (default: all) write a Raft snapshot now, and delete the log entries that it contains.

    Replicas do this automatically after a number of log entries (--snapshot-entries). Writes continue meanwhile. A
    member that returns and lacks deleted entries receives the snapshot. Needs an administrator's certificate. To save
    the state to a file, use qd snapshot save.
    """
    settings = settings_of(context)
    by_name = await _by_name(settings)
    if unknown := [name for name in replicas if name not in by_name]:
        raise ConfigError(f"no replica {', '.join(unknown)}; there are: {', '.join(sorted(by_name))}")
    names = list(replicas) or sorted(by_name)
    answers = await asyncio.gather(*(_cut(settings, by_name[name]) for name in names))
    done = [answer for answer in answers if isinstance(answer, operator_pb2.CutSnapshotResponse)]
    rows = [[a.name, str(a.index), str(a.revision), str(a.size_bytes), str(a.log_first_index)] for a in done]
    if output == "json":
        keys = ("name", "index", "revision", "size_bytes", "log_first_index")
        click.echo(json.dumps([{key: getattr(answer, key) for key in keys} for answer in done], indent=2))
    elif rows:
        click.echo(table(["REPLICA", "ENTRY", "REVISION", "BYTES", "LOG BEGINS AT"], rows))
    failed = [(name, answer) for name, answer in zip(names, answers, strict=True) if isinstance(answer, StatusError)]
    if failed:
        silent = any(error.code in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED) for _, error in failed)
        said = "; ".join(f"{name}: {error.message}" for name, error in failed)
        fail(f"failed: {said}", EXIT_UNREACHABLE if silent else EXIT_REFUSED)


async def _by_name(settings: CliSettings) -> dict[str, str]:
    """Return the name and client endpoint of every member, from the first replica that answers."""
    failure: StatusError | None = None
    for endpoint in settings.resolve_endpoints():
        async with OperatorClient(endpoint, credentials=settings.credentials()) as client:
            try:
                return {m.name: m.client_endpoint for m in (await client.status()).members if m.client_endpoint}
            except StatusError as error:
                failure = error  # another replica may be running
    assert failure is not None
    raise failure


async def _cut(settings: CliSettings, endpoint: str) -> operator_pb2.CutSnapshotResponse | StatusError:
    async with OperatorClient(endpoint, credentials=settings.credentials()) as client:
        for left in reversed(range(_TRIES)):
            try:
                return await client.cut_snapshot()
            except StatusError as error:
                # The snapshot may have been saved without an answer. Saving another one does no harm.
                if error.code != Code.UNAVAILABLE or not left:
                    return error
            await asyncio.sleep(_AGAIN_S)
    raise AssertionError("the last try returns")
