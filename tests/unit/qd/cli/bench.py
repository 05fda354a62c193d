"""Runs the real commands in a folder with a decoy cluster, and stops each at its first connection or process."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from controlplane.client.endpoints import EndpointPool
from controlplane.client.http_client import HttpClient
from controlplane.local.pki import Pki
from controlplane.qd.cli import global_check
from controlplane.qd.cli.global_check import decision_for
from controlplane.qd.cli.global_options import Refusal, Use
from controlplane.qd.cli.main import cli
from controlplane.qd.cli_common.common import CliSettings
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan
from controlplane.qd.machine.settings import MachineSettings
from controlplane.transport.channel import ChannelCache
from tests.unit.qd.cli.walk import COMMANDS

ENDPOINT, DECOY_PORT, GIVEN_PORT = "127.0.0.1:1", 23_600, 23_800
DECOY_ENDPOINT, GIVEN_ENDPOINT = (f"127.0.0.1:{base + 10}" for base in (DECOY_PORT, GIVEN_PORT))
MACHINE_COMMANDS = ("server", "join", "upgrade", "uninstall")

#: The arguments of commands that need some. Each further entry takes another branch of the command's rules.
ARGUMENTS = {
    "store move": ("embedded",),
    "snapshot verify": ("s.qdsnap",),
    **dict.fromkeys(("get", "describe", "delete"), ("pod a",)),
    **{f"rollout {verb}": ("deployment/a",) for verb in ("status", "history", "undo", "restart", "pause", "resume")},
    **dict.fromkeys(("cordon", "uncordon", "drain", "logs", "backup move", "backup adopt", "token revoke"), ("a",)),
    **dict.fromkeys(("images pull", "images rm", "certs revoke", "certs issue member", "certs issue node"), ("a",)),
    **dict.fromkeys(("member promote", "member remove", "local start", "local stop", "local kill"), ("r1",)),
    **dict.fromkeys(("member add", "member update"), ("r1 --peer 127.0.0.1:2",)),
    **dict.fromkeys(("address add", "address remove"), ("192.0.2.1",)),
    **dict.fromkeys(("backup restore", "backup undo", "backup accept"), ("--claim a",)),
    **dict.fromkeys(("verify", "chaos app", "snapshot import"), ("a.yaml",)),
    **dict.fromkeys(("snapshot list", "snapshot inspect"), ("", "empty")),
    **dict.fromkeys(("envtest run", "operator test"), ("-- true",)),
    "address api": ("", "--remove"),
    "apply": ("-f a.yaml",),
    "backup enable": ("empty",),
    "certs issue user": ("a", "a --kubeconfig config"),
    "chaos agent": ("--config a.yaml --listen 127.0.0.1:0 --tls-ca a.yaml --tls-cert a.yaml --tls-key a.yaml",),
    "chaos describe": ("pod-kill", "pod-kill --workload a"),
    "chaos heal": ("", "--agents 127.0.0.1:3"),
    "chaos list": ("", "--faults", "--faults --agents 127.0.0.1:3"),
    "chaos report": ("", "empty"),
    "chaos run": ("pod-kill", "pod-kill --agents 127.0.0.1:3"),
    "chaos soak": ("--hours 1",),
    "completion": ("bash",),
    "diff": ("s.qdsnap", "s.qdsnap s.qdsnap"),
    "doctor": ("", "--bundle bundle.tar.gz"),
    "local remove-node": ("node-1",),
    "local up": ("", "--apply a.yaml"),
    "prometheus": ("", "--run"),
    "rebalance": ("", "--auto show"),
    "recover": ("--data-dir empty",),
    "scale": ("deployment/a --replicas 1",),
    "server": ("", "--restore empty"),
    "snapshot export": ("s.qdsnap -",),
    "snapshot keygen": ("new.key",),
    "snapshot prune": ("--keep-last 1", "empty --keep-last 1"),
    "snapshot restore": ("s.qdsnap --yes", "s.qdsnap --name r1"),
    "snapshot save": ("new.qdsnap",),
    "token create": ("--node",),
}
MANIFEST = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: a}
spec:
  selector: {matchLabels: {app: a}}
  template: {metadata: {labels: {app: a}}, spec: {containers: [{name: a, image: host, command: [sleep, "1"]}]}}
"""


LINES = [(name, arguments) for name in COMMANDS for arguments in ARGUMENTS.get(name, ("",))]

_READING_VERBS = {"list", "status", "history", "show", "revoked", "inspect", "verify", "describe", "report"}
_READING = {
    "get", "logs", "events", "api-resources", "console", "timeline", "forecast", "prometheus", "diff", "doctor",
    "completion", "examples", "failpoints", "proto", "images", "local env", "snapshot save", "snapshot export",
    "snapshot keygen",
}  # fmt: skip


def only_reads(command: str, arguments: str) -> bool:
    is_showing = f"{command} {arguments}".strip() in ("address api", "rebalance --auto show")
    return is_showing or command in _READING or command.split()[-1] in _READING_VERBS


class Stopped(BaseException):
    """Ends a command before it touches anything outside the test."""


class Bench:
    """Runs commands, and records what they use in ``seen``."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.folder, self.patch = folder, patch
        self.seen: list[str] = []
        self.decoy = LocalCluster.create(folder / ".quarterdeck", plan(replicas=1, nodes=1, port_base=DECOY_PORT))
        self.given = LocalCluster.create(folder / "given", plan(replicas=1, nodes=1, port_base=GIVEN_PORT))
        self.tls = Pki.create(folder / "alice").admin
        (folder / "empty").mkdir()
        (folder / "a.yaml").write_text(MANIFEST)

    def stop_at(
        self, target: Any, name: str, shown: Callable[..., object] = lambda *args, **named: (args, named)
    ) -> None:
        def stop(*args: Any, **named: Any) -> None:
            self.seen.append(str(shown(*args, **named)))
            raise Stopped

        self.patch.setattr(*((f"{target}.{name}",) if isinstance(target, str) else (target, name)), stop)

    def record(self, target: Any, name: str) -> None:
        real = getattr(target, name)

        def recording(*args: Any, **named: Any) -> Any:
            self.seen.append(str((args, named)))
            return real(*args, **named)

        self.patch.setattr(target, name, recording)

    def opened(self) -> bool:
        """Whether the last command has used the folder of a cluster."""
        return any(str(one.root) in line for one in (self.decoy, self.given) for line in self.seen)

    def values(self, option: str, command: str = "") -> dict[str, str]:
        """Return the options that give a value which differs from that of the decoy."""
        return {
            "endpoints": {"endpoints": ENDPOINT},
            "folder": {"folder": str(self.folder / ("given-machine" if command in MACHINE_COMMANDS else "given"))},
            "cert": {"ca": str(self.tls.ca), "cert": str(self.tls.cert), "key": str(self.tls.key)},
            "namespace": {"namespace": "shop"},
        }[option]

    def words(self, option: str, command: str = "") -> list[str]:
        return [word for name, value in self.values(option, command).items() for word in (f"--{name}", value)]

    def run(self, words: Sequence[str], **more: Any) -> tuple[int | None, str]:
        """Return the exit code, or None if the command was stopped, and everything that it used and printed."""
        self.seen.clear()
        with suppress(Stopped):
            result = CliRunner().invoke(cli, list(words), prog_name="qd", catch_exceptions=False, **more)
            return result.exit_code, "\n".join([*self.seen, result.output])
        return None, "\n".join(self.seen)

    def check(self, words: Sequence[str], option: str, **more: Any) -> tuple[Use | Refusal, int | None, str]:
        """Run only the check of the global options. Return its decision, and the result of :meth:`run`."""
        decisions, real = [], global_check._check

        def check(context: click.Context) -> None:
            decisions.append(decision_for(context, option))
            real(context)
            raise Stopped

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(global_check, "_check", check)
            code, seen = self.run(words, **more)
        assert len(decisions) == 1, f"the check did not run; add the command to ARGUMENTS: {seen}"
        return decisions[0], code, seen


def connection(endpoints: object, credentials: Any) -> str:
    return f"connects to {endpoints} as {credentials and credentials.files.cert}"


@pytest.fixture
def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, snapshot_file: Path) -> Bench:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(CliSettings, "_start_looking", lambda _: None)
    bench = Bench(tmp_path, monkeypatch)
    bench.stop_at(subprocess.Popen, "__init__", lambda *_, **__: "starts a process")
    bench.stop_at(ChannelCache, "to", lambda cache, to: connection(to, cache._credentials))
    bench.stop_at(EndpointPool, "channel", lambda pool, to: connection(to, pool._credentials))
    for module in ("grpc", "grpc.aio"):  # for a client that creates its channel in another way
        for name in ("insecure_channel", "secure_channel"):
            bench.stop_at(module, name, lambda to, *_, **__: connection(to, None))
    bench.stop_at("chaos.cli", "RemoteCluster", lambda root, agents, tls: f"{root} {connection(agents, tls)}")
    bench.stop_at("controlplane.qd.console.live_view", "LiveSections", _live_sections)
    for module, names in {
        "controlplane.qd.cli.local": ("bring_up",),
        "controlplane.qd.cli.server": ("warn_about_machine",),
        "controlplane.qd.cli.join": ("warn_about_machine",),
        "controlplane.envtest.cli": ("_serve",),
        "chaos.cli": ("bring_up", "run_experiments", "dry_run", "heal_cluster", "faults_here"),
        "chaos.app.cli": ("run_session",),
    }.items():
        for name in names:
            bench.stop_at(module, name)
    for name in ("controlplane.qd.cli.local._warn_about_machine", "controlplane.qd.cli.server.log_what_matters",
                 "controlplane.qd.cli.join.log_what_matters", "chaos.agent.cli.setup_logging"):  # fmt: skip
        monkeypatch.setattr(name, lambda *_: None)
    monkeypatch.setattr("controlplane.qd.cli.doctor.check_up", lambda role, _: bench.seen.append(str(role)) or iter(()))
    monkeypatch.setattr("chaos.cli.running", CliSettings.local)
    bench.record(LocalCluster, "open")
    bench.record(MachineSettings, "load")
    return bench


def _live_sections(client: Any, monitor: Any, *_: Any, namespace: str, **__: Any) -> str:
    return f"{connection(monitor._endpoints, monitor._credentials)} in {namespace}"


@pytest.fixture
def offline(bench: Bench) -> Bench:
    """A bench on which no command can connect."""
    bench.stop_at(HttpClient, "__init__", lambda _, endpoints, tls: connection(endpoints, tls))
    for name in ("connect", "connect_ex"):
        bench.stop_at(socket.socket, name, lambda _, address: f"connects to {address}")
    return bench
