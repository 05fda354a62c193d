"""Collects the files of ``qd doctor --bundle``.

Only the files that this module names are included: no keys, no kubeconfig, no objects except Events, no logs of
pods, and no environment. Everything passes ``qd.doctor.redaction``.
"""

from __future__ import annotations

import asyncio
import base64
import io
import json
import os
import platform
import subprocess
import tarfile
from collections.abc import Awaitable, Iterator
from dataclasses import asdict, replace
from http.client import HTTPException
from importlib import metadata
from pathlib import Path
from typing import Final
from urllib.request import ProxyHandler, build_opener

import psutil

from controlplane.base.clock import SystemClock
from controlplane.base.errors import QuarterdeckError
from controlplane.base.limits import MIB
from controlplane.base.processes.process import version
from controlplane.base.security.pki import write_private
from controlplane.client import GrpcClient
from controlplane.kube.backups import moment_text
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.core_v1_pb2 import Event, Secret
from controlplane.qd.cli.status import ClusterStatus
from controlplane.qd.cli.timeline import read_timeline, timeline_text
from controlplane.qd.cli_common.cluster_status import gather
from controlplane.qd.cli_common.common import CliSettings, err
from controlplane.qd.doctor.redaction import Redactor
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.machine import unit
from controlplane.qd.machine.settings import MachineSettings

__all__ = ["write_bundle"]

#: The end of each log, and the number of logs.
_LOG_BYTES_MAX, _LOGS_MAX = 2 * MIB, 64
_SETTINGS_BYTES_MAX: Final = 2 * MIB
_TIMEOUT_S: Final = 20.0
_METRICS_S: Final = 3.0
_SECRETS_PER_PAGE: Final = 100
_EVENTS_MAX: Final = 5_000
_JOURNAL_LINES_MAX: Final = 5_000
#: The messages of these Events quote the output of a pod's probes and hooks.
_QUOTING_PODS: Final = ("Unhealthy", "ProbeWarning", "FailedPostStartHook", "FailedPreStopHook")
_SETTINGS: Final = ("machine.json", "cluster-settings.json", "cluster.json", "upgrade.json", "chaos/undo.json")
_TOP: Final = "quarterdeck-bundle"
#: The beginning of a file that lacks its content, or a part of it.
_MISSING: Final = "not available: "


async def write_bundle(path: Path, settings: CliSettings, folder: Path, checks: str) -> list[str]:
    """Write the bundle, also if the cluster does not answer. Return the names of the files that are missing or
    incomplete. Raises ConfigError.

    Args:
        folder: the folder of the machine or of the local cluster.
        checks: the output of ``qd doctor``.
    """
    files = {"doctor.txt": checks, "system.txt": _system(), **dict(_saved_files(folder))}
    secrets, metrics = _own_facts(folder)
    stored: list[bytes] | None = None
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            status = await gather(settings)
            stored = await _stored_secrets(settings, status)
        # The status quotes messages of backup hooks, so it is left out if the cluster has refused to list the Secrets.
        files["status.json"] = _status_text(status)
    except (QuarterdeckError, TimeoutError) as error:
        files["status.txt"] = f"the status is unknown: {str(error) or 'no answer in time'}"
        err.print(files["status.txt"])
    files["timeline.txt"] = await _text_or_error(_timeline(settings, may_quote=stored is not None))
    if unit.is_installed(folder):
        files["log/server.log"] = await _text_or_error(asyncio.to_thread(_journal))
    if stored is not None:  # any program may have quoted a Secret in an Event
        files["events.txt"] = await _text_or_error(_events(settings, status))
    else:
        err.print(
            "warning: the values of Secrets are unknown, so the bundle may have some: read it before you share it"
        )
    texts = await asyncio.gather(*(asyncio.to_thread(_metrics_at, address) for address in metrics.values()))
    files |= {f"metrics/{name}.txt": text for name, text in zip(metrics, texts, strict=True)}
    redactor, packed = Redactor([*secrets, *(stored or ())]), io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for name, text in files.items():
            data = f"{redactor.clean(text).rstrip()}\n".encode(errors="replace")
            entry = tarfile.TarInfo(f"{_TOP}/{name}")
            entry.size, entry.mtime = len(data), SystemClock().wall_ms() // 1000
            archive.addfile(entry, io.BytesIO(data))
    write_private(path, packed.getvalue())
    missing = [name for name in ("status.json", "events.txt") if name not in files]
    return missing + [name for name, text in files.items() if text.startswith(_MISSING)]


async def _text_or_error(reading: Awaitable[str]) -> str:
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            return await reading
    except (QuarterdeckError, OSError, subprocess.TimeoutExpired) as error:
        return f"{_MISSING}{str(error) or 'no answer in time'}"


async def _timeline(settings: CliSettings, *, may_quote: bool) -> str:
    entries, silent = await read_timeline(settings)
    for one in entries:
        if not may_quote and one.kind in ("failover", "problem"):
            one.text = f"{one.about}: (left out)"
    gap = f"{_MISSING}the entries of {', '.join(silent)}\n" if silent else ""
    return gap + timeline_text(entries)


def _journal() -> str:
    """Return the last output of ``qd server`` under systemd."""
    command = ["journalctl", f"--unit={unit.NAME}", f"--lines={_JOURNAL_LINES_MAX}", "--output=short-iso", "--no-pager"]
    done = subprocess.run(command, capture_output=True, check=False, timeout=_TIMEOUT_S)
    return (done.stdout + done.stderr).decode(errors="replace")


async def _events(settings: CliSettings, status: ClusterStatus) -> str:
    answering = [replica.client_endpoint for replica in status.replicas if replica.version]
    async with GrpcClient(answering, credentials=settings.credentials()) as client:
        page = await client.list(Event, limit=_EVENTS_MAX, serializable=True)
    lines = (
        f"{moment_text(1000 * one.metadata.creationTimestamp.seconds)} {one.type} {one.reason} x{one.count or 1} "
        f"{one.involvedObject.kind} {one.metadata.namespace}/{one.involvedObject.name}: "
        f"{'(left out)' if one.reason in _QUOTING_PODS else one.message}"
        for one in page.items
    )
    return "\n".join([*sorted(lines), "further Events are left out" if page.continue_token else ""])


def _status_text(status: ClusterStatus) -> str:
    """Format the status without the messages of pods, which can be the end of their logs."""
    findings = [replace(one, what="") if one.pods else one for one in status.findings]
    status = replace(status, findings=findings, problems=[*map(str, findings)])
    return json.dumps(asdict(status), indent=1, ensure_ascii=False)


def _system() -> str:
    packages = sorted(f"{one.name} {one.version}" for one in metadata.distributions())
    memory = psutil.virtual_memory()
    return "\n".join(
        (
            f"quarterdeck {version()}",
            f"Python {platform.python_version()} on {platform.platform()}, user {os.geteuid()}",
            f"{os.cpu_count()} processors, load {os.getloadavg()[0]:.1f}",
            f"{memory.available // MIB} of {memory.total // MIB} MiB of memory are available",
            "",
            *packages,
        )
    )


def _saved_files(folder: Path) -> Iterator[tuple[str, str]]:
    logs = sorted(file for name in ("log", "logs") for file in (folder / name).glob("*.log"))[:_LOGS_MAX]
    for file in (*(folder / name for name in _SETTINGS), *logs):
        if file.is_file() and not file.is_symlink():
            yield str(file.relative_to(folder)), _end_of(file, _LOG_BYTES_MAX if file in logs else _SETTINGS_BYTES_MAX)


def _end_of(file: Path, bytes_max: int) -> str:
    """Return the last whole lines of a file, or the reason why it cannot be read."""
    try:
        with file.open("rb") as opened:
            if (size := opened.seek(0, os.SEEK_END)) > bytes_max:
                opened.seek(size - bytes_max)
                opened.readline()  # the rest of a secret would not be recognized
            else:
                opened.seek(0)
            return opened.read(bytes_max).decode(errors="replace")
    except OSError as error:
        return f"{_MISSING}cannot read {file}: {error.strerror}"


def _own_facts(folder: Path) -> tuple[list[bytes], dict[str, str]]:
    """Return the secrets in the folder's settings and in the environment, and the HTTP ports of its processes."""
    words = ("SECRET", "PASSWORD", "TOKEN", "ACCESS_KEY")
    secrets = [os.fsencode(value) for name, value in os.environ.items() if any(word in name for word in words)]
    if LocalCluster.exists(folder):
        spec = LocalCluster.open(folder).spec
        ports = {one.name: one.metrics for one in spec.replicas} | {one.name: one.metrics for one in spec.nodes}
        return [*secrets, spec.token.encode()], ports
    if (machine := MachineSettings.load(folder)) is None:
        return secrets, {}
    ports = ({"replica": machine.http} if machine.replica else {}) | (
        {"agent": machine.agent_http} if machine.node else {}
    )
    return [*secrets, machine.cluster_token.encode()], ports


async def _stored_secrets(settings: CliSettings, status: ClusterStatus) -> list[bytes] | None:
    """Return the values of the cluster's Secrets, or None if no replica answers. Raises ApiError."""
    answering = [replica.client_endpoint for replica in status.replicas if replica.version]
    if not answering:
        return None
    values: list[bytes] = []
    kind, token = info_of(Secret).as_type, ""
    async with GrpcClient(answering, credentials=settings.credentials()) as client:
        while True:
            page = await client.list(kind, limit=_SECRETS_PER_PAGE, continue_token=token, serializable=True)
            stored = (json.loads(secret.fields.text or b"{}").get("data") or {} for secret in page.items)
            values += [base64.b64decode(value) for data in stored for value in data.values()]
            if not (token := page.continue_token):
                return values


def _metrics_at(address: str) -> str:
    try:
        with build_opener(ProxyHandler({})).open(f"http://{address}/metrics", timeout=_METRICS_S) as answer:
            text: str = answer.read(_LOG_BYTES_MAX).decode(errors="replace")
            return text
    except (OSError, HTTPException) as error:
        return f"{_MISSING}no metrics from {address}: {error}"
