"""All commands follow the conventions of ``qd.cli_common.options``. A new command must be classified here."""

from __future__ import annotations

import inspect
import json
import os
import re
import sys
from pathlib import Path
from unittest.mock import AsyncMock

import click
import pytest
from click.testing import CliRunner

from chaos.judge.findings import Verdict
from controlplane.local.pki import Pki
from controlplane.qd.cli.main import _COMMANDS, _SECTIONS, cli
from controlplane.qd.cli_common import options
from controlplane.qd.cli_common.options import Seconds
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.machine.settings import MachineSettings
from tests.unit.qd.cli.commands import qd
from tests.unit.qd.cli.rig import Rig
from tests.unit.qd.cli.walk import COMMANDS


def names(text: str) -> set[str]:
    """Expand ``get, token list|revoke`` to three commands."""
    parts = (part.strip().rpartition(" ") for part in text.split(","))
    return {f"{group} {verb}".strip() for group, _, verbs in parts for verb in verbs.split("|")}


REPORTS = names("""
    get|describe|events|api-resources|status|forecast|rebalance|doctor|diff|verify|failpoints|images,
    address api|list, backup list|status|now|trial, certs show|revoked, envtest env, images list, leader move,
    chaos app|demo|describe|list|report|run|soak, local env|status, operator test, token list,
    member add|list|promote|remove|update, rollout history|status, snapshot cut|inspect|list|verify, timeline
""")
DESTROYS = names("""
    delete|drain|rebalance|recover|uninstall, address api|remove, backup accept|adopt|move|restore|undo,
    certs init|retire|revoke|rotate, images rm, local down|remove-node, member remove, snapshot prune|restore,
    store move, token revoke
""")
#: These commands serve, print a file or a single value, or make a change that another command takes back.
NEITHER = names("""
    server|join|upgrade|apply|scale|logs|cordon|uncordon|console|prometheus|examples|proto|completion, address add,
    backup enable|disable, certs renew, certs issue member|node|user, chaos agent|heal, envtest run|start, images pull,
    local add-node|kill|start|stop|up, rollout pause|restart|resume|undo, snapshot export|import|keygen|save,
    token create
""")
DURATION = re.compile(r"_m?s$|timeout|wait|every|period|interval|ttl|budget|older|seconds|minutes|hours|days")
SECRET = "{apiVersion: v1, kind: Secret, metadata: {name: a}, stringData: {password: hunter2}}"


def test_every_command_follows_the_conventions() -> None:
    assert set(COMMANDS) == REPORTS | DESTROYS | NEITHER
    assert not NEITHER & (REPORTS | DESTROYS)
    for name, command in COMMANDS.items():
        own = {flag: one for one in command.params if isinstance(one, click.Option) for flag in one.opts}
        assert ("-o" in own and "json" in own["--output"].type.choices) == (name in REPORTS), name
        assert ({"--dry-run", "--yes", "-y"} <= set(own)) == ("--yes" in own) == (name in DESTROYS), name
        callback = inspect.unwrap(command.callback)
        assert "click.confirm" not in inspect.getsource(inspect.getmodule(callback)), name
        body = inspect.getsource(callback).rpartition('"""')[2]
        for word in ["output"] * (name in REPORTS) + ["dry_run", "yes"] * (name in DESTROYS):
            assert word in body, f"{name} ignores {word}"
        for flag, option in own.items():
            if not option.is_flag and DURATION.search(option.name.replace("folder", "")):
                assert isinstance(option.type, Seconds), f"{name} {flag}"


def test_the_help_lists_each_command_once_and_begins_with_a_few_for_newcomers() -> None:
    listed = re.findall(r"(?m)^  ([a-z][a-z-]+)  ", qd("--help").stdout.partition("Start here:")[2])
    assert sorted(listed) == sorted(_COMMANDS)
    assert listed[0] == "local"
    assert "Start here:" in qd("--help").stdout.splitlines()[:6]
    assert max(map(len, _SECTIONS.values())) <= 8
    assert set(listed).difference(*_SECTIONS.values()) == {"proto", "completion"}


def test_durations_have_one_syntax() -> None:
    wanted = {"90": 90, "1.5": 1.5, "1e3": 1000, "500ms": 0.5, "1h30m": 5400, "1m 30s": 90, "7d": 604_800, "0": 0}
    assert {text: Seconds()(text) for text in wanted} == wanted
    assert [Seconds(unit_s=86_400, is_whole=True)(text) for text in ("30", "2w", "1h")] == [30, 14, 1]
    assert Seconds(may_be_unset=True)("-1") == -1


@pytest.mark.parametrize(
    "text", ["", "nan", "inf", "-1", "-5s", "1e400", "9" * 30 + "s", "9999999d", "6M", "1 2s", "1h30"]
)
def test_an_invalid_duration_is_refused(text: str) -> None:
    with pytest.raises(click.BadParameter, match="is not a duration"):
        Seconds()(text)


@pytest.mark.parametrize(
    "line",
    ["local down --destroy", "local remove-node node-1", "certs init --force", "certs revoke admin",
     "snapshot restore s.qdsnap --force", "uninstall --data-dir .quarterdeck/m1",
     "certs --pki .quarterdeck/m1/pki rotate"],
)  # fmt: skip
def test_a_dry_run_and_a_declined_question_change_no_file(
    cluster: LocalCluster, snapshot_file: Path, monkeypatch: pytest.MonkeyPatch, line: str
) -> None:
    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in cluster.root.rglob("*") if path.is_file()}

    Pki.create(cluster.root / "pki")
    Pki.create(cluster.root / "m1" / "pki")
    MachineSettings("m1", "127.0.0.1", 23_900).save(cluster.root / "m1")
    monkeypatch.setattr(options, "has_terminal", lambda: True)
    before, dry, declined = files(), qd(*line.split(), "--dry-run", "--yes"), qd(*line.split(), stdin="n\n")
    assert (dry.exit_code, dry.stdout[:6]) == (0, "would ")
    assert (declined.exit_code, "[y/N]" in declined.stderr) == (1, True)
    assert files() == before


def test_delete_has_a_dry_run_and_asks_no_script(rig: Rig) -> None:
    rig.ok("apply", "-f", "-", stdin=SECRET)
    for option in ("--dry-run", "--dry-run=client"):
        assert "dry run" in rig.ok("delete", "secret/a", option)
    assert rig.ok("delete", "-f", "-", stdin=SECRET) == 'secret "a" deleted\n'


def test_a_question_needs_a_terminal_for_both_input_and_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    master, slave = os.openpty()
    with open(master), open(slave) as terminal, open(os.devnull) as captured, monkeypatch.context() as patch:
        for stdin, stderr in ((terminal, terminal), (terminal, captured), (captured, terminal), (None, terminal)):
            patch.setattr(sys, "stdin", stdin)
            patch.setattr(sys, "stderr", stderr)
            assert options.has_terminal() == (stdin is stderr)


@pytest.mark.parametrize(
    "line",
    ["describe secret a", "describe pods", "events", "api-resources", "failpoints", "rebalance --dry-run",
     "rebalance --auto show", "chaos describe leader-kill"],
)  # fmt: skip
def test_json_is_one_document_without_secrets(rig: Rig, line: str) -> None:
    rig.ok("apply", "-f", "-", stdin=SECRET)
    assert not re.search("hunter2|aHVudGVy", str(json.loads(rig.ok(*line.split(), "-o", "json"))))


def test_a_soak_prints_its_progress_beside_the_json_and_keeps_its_exit_code(monkeypatch: pytest.MonkeyPatch) -> None:
    async def soak(*_: object, hours: float, **__: object) -> Verdict:
        click.echo(f"{hours} h left")
        return Verdict.INCONCLUSIVE

    monkeypatch.setattr("chaos.cli._started", AsyncMock())
    monkeypatch.setattr("chaos.cli.soak", soak)
    done = qd("chaos", "soak", "--hours", "90m", "--seed", "7", "-o", "json")
    assert (done.exit_code, done.stderr) == (4, "1.5 h left\n")
    assert json.loads(done.stdout) == {"verdict": "INCONCLUSIVE", "seed": 7}


def test_an_age_for_deleting_needs_a_unit() -> None:
    result = CliRunner().invoke(cli, ["snapshot", "prune", ".", "--older-than", "30"])
    assert (result.exit_code, "30: add a unit" in result.output) == (2, True)
