"""Every command honours a global option or refuses it, unless the option cannot matter to the command.

The tests run the real commands in a folder with a decoy cluster. A command is stopped at its first connection or
process, and the test looks at where it was going.
"""

from __future__ import annotations

import inspect
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from controlplane.client.http_client import HttpClient
from controlplane.kube.backups import BackupStatus, VolumeBackup
from controlplane.local.pki import Pki
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume
from controlplane.qd.cli.global_options import HONOURED, IRRELEVANT, Refusal, Use
from controlplane.qd.cli.global_rules import RULES
from controlplane.qd.cli.main import cli
from controlplane.qd.cli_common.common import CliSettings
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.machine.settings import MachineSettings, default_folder
from tests.unit.qd.cli.bench import (
    ARGUMENTS,
    DECOY_ENDPOINT,
    DECOY_PORT,
    ENDPOINT,
    GIVEN_ENDPOINT,
    LINES,
    Bench,
    only_reads,
)
from tests.unit.qd.cli.commands import qd
from tests.unit.qd.cli.rig import Rig
from tests.unit.qd.cli.walk import COMMANDS

OPTIONS = ("endpoints", "folder", "cert", "namespace")
_STARTING = {"server", "join", "local up", "local start", "local add-node"}
_TEMPORARY = {"envtest env", "envtest run", "envtest start", "operator test"}
#: The commands that change something, but destroy nothing if they ignore the variable of an option.
HARMLESS_WITHOUT = {
    "endpoints": {*_STARTING, *_TEMPORARY, "chaos app"},
    "cert": {*_STARTING, *_TEMPORARY, "chaos app"},
    "folder": _TEMPORARY,
    "namespace": {"backup now", "backup trial", "operator test"},
}


def test_every_command_has_rules_and_every_global_option_is_tested() -> None:
    assert set(COMMANDS) == set(RULES)
    assert {one.name for one in cli.params if one.expose_value} == {*OPTIONS, "ca", "key"}
    assert set(ARGUMENTS) <= set(COMMANDS)


@pytest.mark.parametrize(("command", "arguments"), LINES)
def test_a_refusal_precedes_the_command_and_only_a_harmless_command_ignores_a_variable(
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
        decision, code, _ = offline.check(line, option, env=environment)
        may_ignore = only_reads(command, arguments) or command in HARMLESS_WITHOUT[option]
        assert code == (2 if isinstance(decision, Refusal) and not may_ignore else None), option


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
    patch.setattr("controlplane.qd.procedures.backups.progress.read_status", returning(BackupStatus.of({})))
    patch.setattr("controlplane.qd.procedures.partial_restore.from_backups.list_backups", returning([]))
    patch.setattr("controlplane.qd.cli.backup.show.list_objects", returning([]))
    patch.setattr("controlplane.qd.cli.backup.show.list_local_volumes", returning(volumes))
    patch.setattr(
        "controlplane.qd.cli.backup.show.list_backups", returning([VolumeBackup(claim=f"{name}/a") for name in names])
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
        bench.patch.setattr("controlplane.qd.cli.diff.save_snapshot", _save_copy)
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
    bench.patch.setattr("controlplane.qd.cli.backup.show.given_namespace", lambda _: "")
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
