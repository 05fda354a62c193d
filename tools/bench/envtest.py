"""Measures the start of a test's control plane: the programs of ``qd envtest env``, and etcd with kube-apiserver.

Both are started in the steps of controller-runtime's envtest, with its flags and its interval between health checks.
"""

from __future__ import annotations

import asyncio
import http.client
import os
import ssl
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

from controlplane.envtest.scripts import write_scripts
from controlplane.envtest.standalone import Preparation
from controlplane.local.ports import free_port
from controlplane.qd.local_cluster import etcd
from tools.bench.context import BenchContext
from tools.bench.peers import OURS, PEER

__all__ = ["EnvtestPrograms", "EnvtestRun", "envtest", "our_programs", "started_like_envtest"]

_POLL_S: Final = 0.1
_START_S: Final = 90.0
_STOP_S: Final = 20.0


@dataclass(frozen=True, slots=True)
class EnvtestPrograms:
    """The two programs that envtest starts."""

    etcd: str
    apiserver: str


@dataclass(frozen=True, slots=True)
class EnvtestRun:
    """A control plane that serves. ``processes`` are etcd and the API server."""

    prepared: Preparation
    processes: Sequence[subprocess.Popen[bytes]]


def our_programs(folder: Path) -> EnvtestPrograms:
    """Write the scripts of ``qd envtest env`` into a folder."""
    write_scripts(folder)
    return EnvtestPrograms(str(folder / "etcd"), str(folder / "kube-apiserver"))


async def envtest(context: BenchContext) -> None:
    """Measure the time until the API is healthy, and the resident memory of both programs at that moment."""
    programs = {OURS: our_programs(context.folder / "envtest")}
    if context.kube_apiserver is None:
        context.skipped = "the comparison needs Go to build kube-apiserver, or --kube-apiserver"
    else:
        programs[PEER] = EnvtestPrograms(etcd.program("etcd"), context.kube_apiserver)
    for turn, kind in enumerate(context.turns(list(programs))):
        context.step(f"start as envtest does: {kind}")
        if turn < len(programs):  # reads the programs from the disk, and compiles our sources as pip would
            await asyncio.to_thread(_measure, programs[kind], context.folder)
        ready_s, memory_bytes = await asyncio.to_thread(_measure, programs[kind], context.folder)
        context.figures.note(kind == OURS, "start", ready_s, "s", higher_is_better=False)
        context.figures.note(kind == OURS, "memory", memory_bytes / 1e6, "MB", higher_is_better=False)


def _measure(programs: EnvtestPrograms, parent: Path) -> tuple[float, int]:
    began = time.monotonic()
    with tempfile.TemporaryDirectory(dir=parent) as folder, started_like_envtest(programs, Path(folder)) as run:
        return time.monotonic() - began, sum(psutil.Process(one.pid).memory_info().rss for one in run.processes)


@contextmanager
def started_like_envtest(
    programs: EnvtestPrograms, folder: Path, flags: Sequence[str] = (), env: Mapping[str, str] | None = None
) -> Iterator[EnvtestRun]:
    """Start both programs, and stop them at the end. ``flags`` replace envtest's flags with the same names. Another
    start in the same folder has new ports and certificates, and the same data.

    Raises:
        RuntimeError: a program has not become healthy; the message has the end of its output.
    """
    # The names are those of envtest's own temporary folders.
    data, certificates = folder / "k8s_test_framework_data", folder / "k8s_test_framework_certificates"
    data.mkdir(exist_ok=True)
    certificates.mkdir(exist_ok=True)
    environment = {**os.environ, "QUARTERDECK_ENVTEST": "", **(env or {})}
    client, peer = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    with ExitStack() as stack:
        argv = [programs.etcd, f"--data-dir={data}", f"--listen-peer-urls={peer}"]
        argv += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
        argv += ["--unsafe-no-fsync=true"] if b"--unsafe-no-fsync" in _help(programs.etcd) else []
        store = stack.enter_context(_running(argv, environment, folder / "etcd.log", client, "/health"))
        prepared, key = Preparation(certificates, now_ms=int(time.time() * 1000)), certificates / "apiserver.key"
        _help(programs.apiserver)
        argv = [programs.apiserver, *prepared.with_flags(list(flags)), f"--etcd-servers={client}"]
        argv += [f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"]
        argv += ["--advertise-address=192.0.2.1"]  # only stored; kube-apiserver would otherwise need a default route
        server = stack.enter_context(_running(argv, environment, folder / "apiserver.log", prepared.url, "/healthz"))
        yield EnvtestRun(prepared, (store, server))


def _help(program: str) -> bytes:
    return subprocess.run([program, "--help"], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False).stdout


@contextmanager
def _running(
    argv: Sequence[str], env: Mapping[str, str], log: Path, url: str, health: str
) -> Iterator[subprocess.Popen[bytes]]:
    with log.open("wb") as output:
        process = subprocess.Popen(argv, env=env, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    try:
        deadline = time.monotonic() + _START_S
        while not _is_healthy(url, health):
            if process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{argv[0]} has not become healthy: {log.read_text(errors='replace')[-1000:]}")
            time.sleep(_POLL_S)
        yield process
    finally:
        process.terminate()
        try:
            process.wait(_STOP_S)
        finally:
            process.kill()
            process.wait()


def _is_healthy(url: str, path: str) -> bool:
    scheme, _, address = url.partition("://")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE  # as envtest does
    connection = (
        http.client.HTTPSConnection(address, timeout=_START_S, context=tls)
        if scheme == "https"
        else http.client.HTTPConnection(address, timeout=_START_S)
    )
    with closing(connection):
        try:
            connection.request("GET", path)
            return connection.getresponse().status == 200
        except OSError, http.client.HTTPException:
            return False
