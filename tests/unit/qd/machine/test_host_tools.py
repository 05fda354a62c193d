"""What the tools of a host get from us, or give us: needrestart, HOME, token files, settings and the playbook."""

from __future__ import annotations

import io
import os
import pwd
import re
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import yaml

from controlplane.base.errors import ConfigError
from controlplane.local.environment import environment
from controlplane.qd.cli.join import join
from controlplane.qd.cli.server import read_machine_settings
from controlplane.qd.machine.tokens import JoinToken
from controlplane.qd.machine.unit import install, remove_exemption, repair_own_unit
from tests.e2e.support import REPOSITORY
from tests.unit.local.support import script
from tests.unit.qd.machine.settings_support import a_machine

TOKEN, OTHER = (JoinToken("abcdef", letter * 26, "a" * 52) for letter in "sz")


@pytest.mark.parametrize(("text", "stays"), [("# Written by Quarterdeck. A restart", False), ("# the owner's", True)])
def test_only_our_own_exemption_from_needrestart_is_removed(tmp_path: Path, text: str, stays: bool) -> None:
    (units := tmp_path / "etc/systemd/system").mkdir(parents=True)
    folder, path = a_machine(tmp_path / "m"), tmp_path / "etc/needrestart/conf.d/quarterdeck.conf"
    install(folder, print, units=units, booted=tmp_path / "no-systemd")
    assert not path.exists()
    path.parent.mkdir(parents=True)
    path.write_text(text)
    remove_exemption(tmp_path / "another-machine", print, units=units)
    assert path.exists()
    remove_exemption(folder, print, units=units)
    assert path.exists() == stays


@pytest.fixture
def old_unit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A unit of 0.9.0 with a line of its owner. It runs the machine in the folder ``m``, and this process is its
    service. A stand-in for systemctl notes its arguments in the file ``asked``."""
    install(a_machine(tmp_path / "m"), print, units=tmp_path, booted=tmp_path / "no-systemd")
    path = tmp_path / "quarterdeck.service"
    path.write_text(path.read_text().replace("controlplane.qd.machine", "controlplane.machine") + "Alias=own.service\n")
    script(tmp_path / "systemctl", f'echo "$@" >>{tmp_path}/asked; echo {os.getpid()}')
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("INVOCATION_ID", "1")
    return path


def test_the_service_repairs_a_unit_of_0_9_0_once_and_keeps_its_other_lines(tmp_path: Path, old_unit: Path) -> None:
    said: list[str] = []
    repair_own_unit(tmp_path / "m", said.append, units=tmp_path)
    repair_own_unit(tmp_path / "m", said.append, units=tmp_path)
    assert said == [f"rewritten: {old_unit}"]
    (module,) = re.findall(r" -m (\S+)", old_unit.read_text())
    assert find_spec(module) is not None
    assert old_unit.read_text().endswith("Alias=own.service\n")
    assert (tmp_path / "asked").read_text().endswith("daemon-reload\n")


def test_only_the_service_of_a_unit_repairs_it(tmp_path: Path, old_unit: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A command in a terminal may belong to another environment, while the service still has 0.9.0."""
    before = old_unit.read_text()
    repair_own_unit(tmp_path / "another-machine", print, units=tmp_path)
    monkeypatch.delenv("INVOCATION_ID")
    repair_own_unit(tmp_path / "m", print, units=tmp_path)
    assert old_unit.read_text() == before


def test_a_failed_repair_of_the_unit_is_a_warning(tmp_path: Path, old_unit: Path) -> None:
    script(tmp_path / "systemctl", f'[ "$1" = show ] && echo {os.getpid()}')
    said: list[str] = []
    repair_own_unit(tmp_path / "m", said.append, units=tmp_path)
    (warning,) = said
    assert warning.startswith(f"warning: cannot renew {old_unit} (systemctl daemon-reload")


def test_processes_get_a_home_although_systemd_sets_none(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the service ignored root's Docker login, and restic did not find the default AWS profile."""
    monkeypatch.delenv("HOME", raising=False)
    assert environment()["HOME"] == pwd.getpwuid(os.getuid()).pw_dir


def token_of(*arguments: str | Path) -> JoinToken:
    with join.make_context("join", list(map(str, arguments))) as context:
        return sys.modules["controlplane.qd.cli.join"]._token_of(context.params["token"], context.params["token_file"])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("text", ["{}", "{}\n", " {} \r\n\r\n", "qd join 192.0.2.1 --token {} --node\n"])
def test_a_token_comes_from_a_file_or_standard_input(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, encoding: str
) -> None:
    (path := tmp_path / "token").write_bytes(text.format(TOKEN).encode(encoding))
    monkeypatch.setenv("QD_JOIN_TOKEN", str(OTHER))
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(path.read_bytes())))
    assert token_of("--token-file", path) == token_of("--token-file", "-") == TOKEN


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("\n", "is empty"), (str(TOKEN)[:-1], "incomplete"), (f"{TOKEN}\n{OTHER}", "2 tokens"),
        (str(TOKEN).replace("aa", "ab", 1), "typing error"), (str(TOKEN) * 20_000, "longer than"),
    ],
    ids=range(5),
)  # fmt: skip
def test_a_bad_token_file_is_refused_without_quoting_it(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "token").write_text(text)
    with pytest.raises(ConfigError, match=message) as caught:
        token_of("--token-file", tmp_path / "token")
    assert TOKEN.secret not in str(caught.value)


def test_a_token_in_place_of_its_file_or_beside_it_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"^--token-file: cannot read the file: No such file or directory$"):
        token_of("--token-file", str(TOKEN))
    with pytest.raises(ConfigError, match="either"):
        token_of("--token-file", "-", "--token", str(TOKEN))


@pytest.mark.parametrize(
    ("text", "warning"),
    [
        ("", "is empty"),
        ("# m1\n", "is empty"),
        ("name: m1\ncluster-cidr:", "no value for cluster-cidr"),
        ("port: 1", ""),
    ],
)
def test_a_truncated_settings_file_gets_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str, warning: str
) -> None:
    (tmp_path / "qd.yaml").write_text(text)
    read_machine_settings(tmp_path / "qd.yaml", {})
    said = " ".join(capsys.readouterr().err.split())
    assert (warning in said, bool(said)) == (True, bool(warning))


def test_a_mistyped_proxy_mode_is_refused_with_its_line_and_the_choices(tmp_path: Path) -> None:
    (tmp_path / "qd.yaml").write_text("name: m1\nproxy-mode: nftable\n")
    with pytest.raises(ConfigError, match=r"2.*proxy-mode.*must be userspace or nftables"):
        read_machine_settings(tmp_path / "qd.yaml", {})


def test_the_playbook_hides_tokens_and_asks_all_hosts() -> None:
    """``tests/e2e/test_playbook.py`` runs the playbook."""
    plays = yaml.safe_load((REPOSITORY / "deploy/playbook.yml").read_text())
    tasks = {task["name"]: task for play in plays for one in play["tasks"] for task in one.get("block", [one])}
    commands = [task for task in tasks.values() if "ansible.builtin.command" in task]
    assert [(task.get("no_log"), "environment" in task) for task in commands] == [(True, False)] * 3
    assert "delegate_to" in tasks["Look for machines on the other hosts, which must all answer"]
    assert "qd_may_found" in tasks["Run the machine with these settings"]["when"]
