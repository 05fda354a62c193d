"""The server that runs trials: ``python -m controlplane.testing.operators.worker FOLDER``. ``workers`` is its client.

It imports the cluster once and forks for each connection, so a trial costs neither imports nor a cold cache. A trial
ends with its connection, and the server with its standard input. The server adopts orphans and finally kills all its
descendants, so no operator outlives the command, not even one that has detached itself or whose trial was killed.
"""

from __future__ import annotations

import asyncio
import ctypes
import dataclasses
import fcntl
import gc
import json
import logging
import os
import select
import shutil
import signal
import socket
import struct
import sys
import tempfile
import traceback
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NoReturn

import psutil

from controlplane.base.clock import run_until_first
from controlplane.base.errors import ConfigError
from controlplane.testing.operators.launcher import enter_namespaces
from controlplane.testing.operators.pod import mount_problem
from controlplane.testing.operators.records import OperatorSetup, TrialOrder, TrialRecord, json_line
from controlplane.testing.operators.trial import prepared_cluster, run_trial
from controlplane.testing.operators.webhooks import without_admission

_NEW_NETWORK: Final = 0x40000000
_SET_INTERFACE_FLAGS: Final = 0x8914
_UP: Final = 1
_SET_CHILD_SUBREAPER: Final = 36


def main(folder: Path) -> None:
    logging.disable(logging.CRITICAL)  # a cluster logs the faults that are injected on purpose
    setup = OperatorSetup(**json.loads((folder / "setup.json").read_text()))
    ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    try:
        asyncio.run(_warm_up(setup, folder / "warm"))
        gc.freeze()
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(folder / "socket"))
            listener.listen(1024)
            _say({})
            _serve(listener, setup, folder)
    except ConfigError as error:
        _say({"error": str(error)})
    finally:
        _kill_descendants()
        shutil.rmtree(folder)


def _kill_descendants() -> None:
    """Kill this process's children until it has none. Their children become its own."""
    while children := psutil.Process().children():
        for child in children:
            child.kill()
        for child in children:
            os.waitpid(child.pid, 0)


def _say(message: dict[str, str]) -> None:
    with open(sys.stdout.fileno(), "wb", closefd=False) as output:
        output.write(json_line(message))


async def _warm_up(setup: OperatorSetup, folder: Path) -> None:
    """Load everything that a cluster loads on demand, and check the objects of the setup."""
    mount_problem()
    async with prepared_cluster(setup, folder) as (_, user):
        await user.request("GET", "/apis")


def _serve(listener: socket.socket, setup: OperatorSetup, folder: Path) -> None:
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        connection, _ = listener.accept()
        with connection:
            if os.fork() == 0:
                listener.close()
                os.setsid()  # Linux shares processors between sessions, so no operator starves another trial's cluster
                _run_child(connection, setup, folder)
        with suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass


def _run_child(connection: socket.socket, setup: OperatorSetup, parent: Path) -> NoReturn:
    def send(**message: Any) -> None:
        with suppress(ConnectionError):  # the trial is cancelled
            connection.sendall(json_line(message))

    try:
        with connection.makefile("rb") as lines, tempfile.TemporaryDirectory(dir=parent) as folder:
            values, has_admission = json.loads(lines.readline())
            order = TrialOrder.from_json(values)
            if not has_admission:
                manifests = [without_admission(one) for one in setup.manifests]
                setup = dataclasses.replace(setup, manifests=manifests, pod=setup.pod | {"webhook_ports": []})
            if order.isolated and (problem := _isolate()):
                send(record=TrialRecord(error=problem))
            else:
                asyncio.run(_run(connection, setup, order, Path(folder), send))
    except BaseException:  # noqa: BLE001 - the client reports it
        send(record=TrialRecord(error=f"internal error: {traceback.format_exc()}"))
    finally:
        os._exit(0)


async def _run(connection: socket.socket, setup: OperatorSetup, order: TrialOrder, folder: Path, send: Any) -> None:
    cancelled, loop = asyncio.Event(), asyncio.get_running_loop()

    def cancel() -> None:
        loop.remove_reader(connection)
        cancelled.set()

    async def trial() -> None:
        send(record=await run_trial(setup, order, folder, send))

    loop.add_reader(connection, cancel)
    loop.add_signal_handler(signal.SIGTERM, cancel)
    await run_until_first(trial(), cancelled.wait())


def _isolate() -> str:
    """Move this process into a new network namespace with only loopback. Return what has failed, or an empty text."""
    try:
        enter_namespaces(_NEW_NETWORK)
        with socket.socket() as control:
            fcntl.ioctl(control, _SET_INTERFACE_FLAGS, struct.pack("16sH22x", b"lo", _UP))
    except OSError as error:
        return f"no network namespace can be created: {error.strerror}"
    return ""


if __name__ == "__main__":
    main(Path(sys.argv[1]))
    os._exit(0)  # a normal exit would take time
