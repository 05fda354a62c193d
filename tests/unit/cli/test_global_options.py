"""Every command honours a global option or refuses it, unless the option cannot matter to the command.

The tests run the real commands in a folder with a decoy cluster. A command is stopped at its first connection or
process, and the test looks at where it was going.
"""

from __future__ import annotations

import inspect
import os
import shutil
import socket
import subprocess
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

from controlplane.cli import global_check
from controlplane.cli.common import CliSettings
from controlplane.cli.global_check import decision_for
from controlplane.cli.global_options import HONOURED, IRRELEVANT, Refusal, Use
from controlplane.cli.global_rules import RULES
from controlplane.cli.main import cli
from controlplane.client.endpoints import EndpointPool
from controlplane.client.http_client import HttpClient
from controlplane.kube.backups import BackupStatus, VolumeBackup
from controlplane.local.cluster import LocalCluster
from controlplane.local.pki import Pki
from controlplane.local.spec import plan
from controlplane.machine.settings import MachineSettings, default_folder
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume
from controlplane.transport.channel import ChannelCache
from tests.unit.cli.commands import qd
from tests.unit.cli.rig import Rig
from tests.unit.cli.walk import COMMANDS

OPTIONS = ("endpoints", "folder", "cert", "namespace")
ENDPOINT, DECOY_PORT, GIVEN_PORT = "127.0.0.1:1", 23_600, 23_800
DECOY_ENDPOINT, GIVEN_ENDPOINT = (f"127.0.0.1:{base + 10}" for base in (DECOY_PORT, GIVEN_PORT))
MACHINE_COMMANDS = ("server", "join", "upgrade", "uninstall")

#: The arguments of commands that need some. Each further entry takes another branch of the command's rules.
ARGUMENTS = {
    "store move": ("embedded",),
    **dict.fromkeys(("get", "describe", "delete"), ("pod a",)),
    **{f"rollout {verb}": ("deployment/a",) for verb in ("status", "history", "undo", "restart", "pause", "resume")},
    **dict.fromkeys(("cordon", "uncordon", "drain", "logs", "backup move", "backup adopt", "token revoke"), ("a",)),
    **dict.fromkeys(("images pull", "images rm", "certs revoke", "certs issue member", "certs issue node"), ("a",)),
    **dict.fromkeys(("member promote", "member remove", "local start", "local stop", "local kill"), ("r1",)),
    **dict.fromkeys(("member add", "member update"), ("r1 --peer 127.0.0.1:2",)),
    **dict.fromkeys(("address add", "address remove"), ("192.0.2.1",)),
    **dict.fromkeys(("backup restore", "backup undo", "backup accept"), ("--claim a",)),
    **dict.fromkeys(("verify", "chaos verify", "chaos app", "snapshot import"), ("a.yaml",)),
    **dict.fromkeys(("snapshot verify", "local restore"), ("s.qdsnap",)),
    **dict.fromkeys(("snapshot list", "snapshot inspect"), ("", "empty")),
    **dict.fromkeys(("chaos run", "chaos dry-run"), ("pod-kill", "pod-kill --agents 127.0.0.1:3")),
    **dict.fromkeys(("envtest run", "operator test"), ("-- true",)),
    "apply": ("-f a.yaml",),
    "backup enable": ("empty",),
    "certs issue user": ("a", "a --kubeconfig config"),
    "chaos agent": ("--config a.yaml --listen 127.0.0.1:0 --tls-ca a.yaml --tls-cert a.yaml --tls-key a.yaml",),
    "chaos describe": ("pod-kill", "pod-kill --workload a"),
    "chaos heal": ("", "--agents 127.0.0.1:3"),
    "chaos list": ("", "--faults", "--faults --agents 127.0.0.1:3"),
    "chaos report": ("", "empty"),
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
    bench.stop_at("controlplane.cli.live_view", "LiveSections", _live_sections)
    for module, names in {
        "controlplane.cli.local": ("bring_up",),
        "controlplane.cli.server": ("warn_about_machine",),
        "controlplane.cli.join": ("warn_about_machine",),
        "controlplane.envtest.cli": ("_serve",),
        "chaos.cli": ("bring_up", "run_experiments", "dry_run", "heal_cluster", "faults_here"),
        "chaos.app.cli": ("run_session",),
    }.items():
        for name in names:
            bench.stop_at(module, name)
    for name in ("controlplane.cli.local._warn_about_machine", "controlplane.cli.server.log_what_matters",
                 "controlplane.cli.join.log_what_matters", "chaos.agent.cli.setup_logging"):  # fmt: skip
        monkeypatch.setattr(name, lambda *_: None)
    monkeypatch.setattr("controlplane.cli.doctor.check_up", lambda role, _: bench.seen.append(str(role)) or iter(()))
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


def test_every_command_has_rules_and_every_global_option_is_tested() -> None:
    assert set(COMMANDS) == set(RULES)
    assert {one.name for one in cli.params if one.expose_value} == {*OPTIONS, "ca", "key"}
    assert set(ARGUMENTS) <= set(COMMANDS)


@pytest.mark.parametrize(("command", "arguments"), LINES)
def test_a_refusal_precedes_the_command_and_a_variable_is_never_refused(
    offline: Bench, command: str, arguments: str
) -> None:
    line = f"{command} {arguments}".split()
    variables = {one.name: one.envvar if isinstance(one.envvar, str) else one.envvar[0] for one in cli.params[1:]}
    for option in OPTIONS:
        decision, code, seen = offline.check([*offline.words(option, command), *line], option)
        if isinstance(decision, Refusal):
            assert code == 2
            assert f"error: `qd {command}` cannot honour " in seen
            assert f"--{option}" in seen
            assert f"{decision.reason}. {decision.advice}" in seen
        else:
            assert code is None, seen
        environment = {variables[name]: value for name, value in offline.values(option, command).items()}
        was_always_refused = option == "namespace" and command in ("chaos demo", "chaos all", "chaos soak")
        assert offline.check(line, option, env=environment)[1] == (2 if was_always_refused else None)


def assert_option_chooses_cluster(bench: Bench, command: str, arguments: str, option: str) -> None:
    """Fail unless a command uses an option that it claims to honour, and connects nowhere if it claims not to care."""
    words = [*bench.words(option, command), *f"{command} {arguments}".split()]
    decision = bench.check(words, option)[0]
    if isinstance(decision, Refusal):
        return
    if decision is IRRELEVANT:
        seen = bench.run(words)[1]
        assert "connects to" not in seen, f"--{option} matters: {seen}"
        assert option != "folder" or not bench.opened(), f"--folder matters: {seen}"
        return
    if "--agents" in arguments or (option == "endpoints" and not command.startswith("certs")):
        words = [*bench.words("cert"), *words]
    elif option == "cert":
        words = [*bench.words("endpoints"), *words]
    if option == "endpoints" and "--agents" in arguments:  # the endpoints must be those of the agents' cluster
        bench.patch.setattr(LocalCluster, "close", lambda _: None, raising=False)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("chaos.cli.RemoteCluster", lambda *_: bench.decoy)
            assert f"no agent has the replicas at {ENDPOINT}" in bench.run(words)[1]
        return
    seen = bench.run(words)[1]
    if option == "folder":
        assert str(bench.given.root) in seen, seen
        assert str(bench.decoy.root) not in seen, seen
    elif command == "certs issue user":
        assert f"https://{ENDPOINT}" in (bench.folder / "config").read_text()
    else:
        assert (f"as {bench.tls.cert}" if option == "cert" else ENDPOINT) in seen, seen
    assert DECOY_ENDPOINT not in seen


def _no_such_program(*_: Any, **__: Any) -> None:
    raise FileNotFoundError


@pytest.mark.parametrize(("command", "arguments"), LINES)
def test_options_that_choose_the_cluster_and_the_identity_are_used(
    offline: Bench, command: str, arguments: str
) -> None:
    if command in ("certs issue user", "certs renew"):
        for cluster in (offline.decoy, offline.given):
            Pki.create(cluster.root / "pki")
    if command == "chaos report":
        (offline.given.root / "chaos" / "run").mkdir(parents=True)
        (offline.given.root / "chaos" / "run" / "history.jsonl").touch()
        offline.stop_at("chaos.cli", "reading")
    if command == "doctor":  # a bundle asks programs of the machine first
        offline.patch.setattr(subprocess.Popen, "__init__", _no_such_program)
    for option in ("folder", "endpoints", "cert"):
        assert_option_chooses_cluster(offline, command, arguments, option)


class RecordingClient:
    """Passes calls on to a client, and records their arguments."""

    def __init__(self, client: Any, seen: list[str]) -> None:
        self._client, self._seen = client, seen

    def __getattr__(self, name: str) -> Any:
        def call(*args: Any, **named: Any) -> Any:
            self._seen.append(str((args, named)))
            return getattr(self._client, name)(*args, **named)

        return call


def with_backups(patch: pytest.MonkeyPatch) -> None:
    """Give the cluster a volume with a backup in the namespaces ``shop`` and ``decoy``."""

    def returning(value: Any) -> Any:
        async def get(*_: Any) -> Any:
            return value

        return get

    names = ("shop", "decoy")
    volumes = [PersistentVolume(spec={"claimRef": {"namespace": name, "name": "a"}}) for name in names]
    patch.setattr("controlplane.cli.backup.common.read_status", returning(BackupStatus.of({})))
    patch.setattr("controlplane.cli.backup.restore.list_backups", returning([]))
    patch.setattr("controlplane.cli.backup.show.list_objects", returning([]))
    patch.setattr("controlplane.cli.backup.show.list_local_volumes", returning(volumes))
    patch.setattr(
        "controlplane.cli.backup.show.list_backups", returning([VolumeBackup(claim=f"{name}/a") for name in names])
    )


def assert_namespace_is_used(bench: Bench, command: str, arguments: str) -> None:
    words = ["-n", "shop", *f"{command} {arguments}".split()]
    decision = bench.check(words, "namespace")[0]
    if decision is IRRELEVANT:
        assert "namespace" not in inspect.signature(COMMANDS[command].callback).parameters
    if decision is not HONOURED or "--name " in arguments:
        return
    rig = Rig()
    rig.log_answers.append([])
    with_backups(bench.patch)
    bench.record(HttpClient, "ask")
    bench.stop_at("chaos.cluster.choice.TargetChoice", "on", lambda choice, _: choice)
    if "--agents" in arguments:
        words = [*bench.words("cert"), *words]
        bench.patch.setattr(LocalCluster, "close", lambda _: None, raising=False)
        bench.patch.setattr(LocalCluster, "running", lambda cluster: cluster.names)
        bench.patch.setattr("chaos.cli.RemoteCluster", lambda *_: bench.decoy)
    settings = CliSettings(connect=lambda _: RecordingClient(rig.connect(), bench.seen), connect_http=rig.connect_http)
    if command == "diff":
        bench.patch.setattr("controlplane.cli.diff.save_snapshot", _save_copy)
    seen = bench.run(words, obj=settings)[1].replace(str(bench.folder), "")
    assert "shop" in seen, seen
    assert "decoy/" not in seen, seen


async def _save_copy(_settings: CliSettings, path: Path) -> None:
    shutil.copy("s.qdsnap", path)


@pytest.mark.parametrize(("command", "arguments"), LINES)
def test_the_namespace_is_used(bench: Bench, command: str, arguments: str) -> None:
    assert_namespace_is_used(bench, command, arguments)


@pytest.mark.parametrize(
    ("command", "option", "claim"),
    [
        ("local down", "endpoints", HONOURED),
        ("failpoints", "folder", HONOURED),
        ("chaos heal", "cert", HONOURED),
        ("member list", "endpoints", IRRELEVANT),
        ("local status", "folder", IRRELEVANT),
    ],
)
def test_the_walk_notices_a_false_rule(offline: Bench, command: str, option: str, claim: Use) -> None:
    offline.patch.setitem(RULES, command, replace(RULES[command], endpoints=HONOURED))
    offline.patch.setitem(RULES, command, replace(RULES[command], **{option: claim}))
    with pytest.raises(AssertionError):
        assert_option_chooses_cluster(offline, command, "", option)


def test_the_walk_notices_an_ignored_namespace(bench: Bench) -> None:
    bench.patch.setattr("controlplane.cli.backup.show.given_namespace", lambda _: "")
    with pytest.raises(AssertionError, match="decoy/"):
        assert_namespace_is_used(bench, "backup list", "")


@pytest.mark.parametrize("option", OPTIONS)
def test_a_command_without_rules_refuses_every_global_option(offline: Bench, option: str) -> None:
    offline.patch.delitem(RULES, "examples")
    code, seen = offline.run([*offline.words(option), "examples"])
    assert (code, "it has no rule for this option" in seen) == (2, True)
    assert not Path("examples").exists()


@pytest.mark.parametrize(
    "line",
    [
        "-n shop rebalance --auto on",
        "-n shop local restore s.qdsnap --yes",
        "-n shop backup disable",
        "-n shop uninstall --yes",
        "--folder given uninstall --data-dir empty --yes",
        "--folder given certs --pki alice renew",
        f"-e {GIVEN_ENDPOINT} local down --destroy",
        f"-e {GIVEN_ENDPOINT} chaos run leader-kill",
        f"-e {GIVEN_ENDPOINT} certs init --force",
        f"-e {GIVEN_ENDPOINT} snapshot prune --keep-last 1",
        f"-e {DECOY_ENDPOINT} --folder new local up",
    ],
)
def test_a_line_that_may_mean_something_else_is_refused(offline: Bench, line: str) -> None:
    assert offline.check(line.split(), "namespace")[1] == 2


@pytest.mark.parametrize(
    "line",
    [
        "-n shop get pods -n shop",
        "-n shop member list",
        "-n shop get pods -A",
        "-n default chaos demo",
        "--folder empty uninstall --data-dir ./empty",
        "--folder given certs --pki given/pki show",
        f"-e {ENDPOINT} certs --pki alice show",
        f"-e {DECOY_ENDPOINT} local down",
        f"-e localhost:{DECOY_PORT + 10} chaos run leader-kill",
        f"-e {GIVEN_ENDPOINT} --folder given local status",
        "-e 127.0.0.1:7410 --folder new local up",
    ],
)
def test_options_that_agree_with_the_command_are_accepted(offline: Bench, line: str) -> None:
    assert offline.check(line.split(), "namespace")[1] is None


def test_the_certificate_of_the_local_administrator_is_accepted(offline: Bench) -> None:
    offline.tls = Pki.create(offline.decoy.root / "pki").admin
    for line in ("chaos run leader-kill", "local up", "certs show"):
        assert offline.check([*offline.words("cert"), *line.split()], "cert")[:2] == (IRRELEVANT, None)


def test_a_variable_of_another_cluster_is_reported(offline: Bench) -> None:
    code, seen = offline.run(["local", "status"], env={"QD_ENDPOINTS": ENDPOINT})
    assert (code, "warning: `qd local status` ignores QD_ENDPOINTS" in seen) == (0, True)
    assert "warning" not in offline.run(["local", "status"], env={"QD_ENDPOINTS": DECOY_ENDPOINT})[1]


def test_folder_on_the_command_line_overrides_the_endpoints_of_a_variable(offline: Bench) -> None:
    """Regression: the command went to the cluster of the variable."""
    tls = offline.tls
    other = {"QD_ENDPOINTS": ENDPOINT, "QD_CACERT": str(tls.ca), "QD_CERT": str(tls.cert), "QD_KEY": str(tls.key)}
    seen = offline.run(["--folder", "given", "delete", "pod", "a"], env=other)[1]
    assert f"connects to ['{GIVEN_ENDPOINT}']" in seen
    assert str(tls.cert) not in seen


def test_a_namespace_after_the_command_overrides_the_variable(offline: Bench) -> None:
    for line in ("get pods -n other", "get pods -A"):
        assert offline.check(line.split(), "namespace", env={"QD_NAMESPACE": "shop"})[1] is None


def test_endpoints_must_not_name_only_another_machine(offline: Bench) -> None:
    default_folder().mkdir(parents=True)
    MachineSettings("m1", "127.0.0.1", 23_900, endpoints=(ENDPOINT,)).save(default_folder())
    assert offline.check(["-e", ENDPOINT, "uninstall", "--yes"], "endpoints")[1] == 2
    assert offline.check(["-e", f"{ENDPOINT},127.0.0.1:23901", "uninstall", "--yes"], "endpoints")[1] is None


@pytest.mark.parametrize("command", ["server", "join"])
def test_folder_never_creates_a_second_machine_by_accident(offline: Bench, command: str) -> None:
    assert str(default_folder()) in offline.run([command], env={"QD_FOLDER": "empty"})[1]
    assert offline.run(["--folder", "given", command])[0] == 2
    Path("config.yaml").write_text("data-dir: other")
    assert offline.run(["--folder", "empty", command, "--config", "config.yaml"])[0] == 2
    default_folder().mkdir(parents=True)
    MachineSettings("m1", "127.0.0.1").save(default_folder())
    code, seen = offline.run(["--folder", "empty", command])
    assert (code, "this machine's data is in" in seen) == (2, True)


def test_help_is_shown_despite_an_option_that_would_be_refused() -> None:
    assert qd("-n", "shop", "snapshot", "save", "--help").exit_code == 0
