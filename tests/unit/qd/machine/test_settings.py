"""The settings of a machine: they are stored for restarts, given as options or in a file, and checked before they have
an effect."""

from __future__ import annotations

import json
import socket
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.errors import ConfigError
from controlplane.local.pki import Pki
from controlplane.qd.cli.server import join_introduction
from controlplane.qd.cli_common.common import CliSettings
from controlplane.qd.machine.settings import MachineSettings, own_address, own_name, reached_from_here, read_file

MACHINE = MachineSettings("m1", "10.0.0.1", cluster_cidr="240.42.0.0/16", node_args=("--label=zone=a",))
KNOWN: dict[str, type] = {"name": str, "port": int, "node": bool, "node-arg": tuple}


def test_a_machine_is_kept_and_what_is_said_later_wins(tmp_path: Path) -> None:
    assert MachineSettings.load(tmp_path) is None
    MACHINE.save(tmp_path)
    found = MachineSettings.load(tmp_path)
    assert found == MACHINE
    assert MACHINE.changed({"address": "10.0.0.9", "leave_pods": False}) == replace(
        MACHINE, address="10.0.0.9", leave_pods=False
    )


def test_its_ports_are_six_in_a_row_and_all_but_the_last_serve_others() -> None:
    assert [one.rpartition(":")[2] for one in MACHINE.serving] == ["7409", "7410", "7411", "7412", "7413"]
    assert replace(MACHINE, replica=False).serving == ("10.0.0.1:7413",)
    assert MACHINE.agent_http == "10.0.0.1:7414"
    assert MachineSettings("m1", "fd00::1").client == "[fd00::1]:7410"


def test_who_founds_on_loopback_is_told_how_to_join_on_the_same_machine() -> None:
    here = join_introduction(replace(MACHINE, address="127.0.0.1", port=7500))
    assert "--name m2 --port 7510 --data-dir DIR" in here
    assert "for other machines" not in here
    assert "for other machines" in join_introduction(MACHINE)
    assert "start a new cluster as root" in join_introduction(replace(MACHINE, cluster_cidr="127.128.0.0/16"))


@pytest.mark.parametrize("key", ["name", "cluster_cidr"])
def test_what_a_cluster_is_founded_with_stays(key: str) -> None:
    assert MACHINE.changed({key: getattr(MACHINE, key)}) == MACHINE
    with pytest.raises(ConfigError, match="cannot be changed to"):
        MACHINE.changed({key: "other"})


@pytest.mark.parametrize(
    "wrong",
    [{"name": "M1"}, {"name": "kubernetes"}, {"address": "10.0.0.1:7409/"}, {"address": "0.0.0.0"}, {"port": 65_530},
     {"address": "m1..example"}, {"address": "m" * 64}, {"address": "fe80:::1"}, {"replica": False, "node": False}],
)  # fmt: skip
def test_settings_that_cannot_work_are_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        replace(MACHINE, **wrong).validate()


def test_a_damaged_file_and_one_of_a_newer_version_are_refused(tmp_path: Path) -> None:
    MACHINE.save(tmp_path)
    path = tmp_path / "machine.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), "version": 99}))
    with pytest.raises(ConfigError, match="format version 99, but this program reads only up to 2"):
        MachineSettings.load(tmp_path)
    for text in ("{", "[]", '{"version": 1, "unknown": 1}'):
        path.write_text(text)
        with pytest.raises(ConfigError, match="damaged"):
            MachineSettings.load(tmp_path)


def test_the_file_says_what_the_options_say(tmp_path: Path) -> None:
    path = tmp_path / "machine.yaml"
    path.write_text("name: m1\nport: 7500\nnode: false\nnode-arg: [--label=zone=a]\n")
    assert read_file(path, KNOWN) == {"name": "m1", "port": 7500, "node": False, "node_arg": ("--label=zone=a",)}
    path.write_text("")
    assert read_file(path, KNOWN) == {}


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("nam: m1", "line 1: unknown key 'nam'; did you mean 'name'"),
        ("port: 7,409", "must be a whole number"),
        ("port: true", "a whole number"),
        ("port: 07410", "leading zeros"),
        ("name: m1\nname: m2", "line 2, column 1: the key 'name' is repeated"),
        ("node-arg: [[1]]", "must be a string"),
        ("- a", "want names and values"),
        ("a: [", "machine.yaml"),
        ("#" * 70_000, "longer than 65536 bytes"),
    ],
)
def test_a_file_that_says_nonsense_is_refused_by_name(tmp_path: Path, text: str, said: str) -> None:
    path = tmp_path / "machine.yaml"
    path.write_text(text)
    with pytest.raises(ConfigError, match=said):
        read_file(path, KNOWN)


def test_the_machine_knows_a_name_and_an_address_of_its_own() -> None:
    MachineSettings(own_name(), own_address()).validate()


@pytest.mark.parametrize("host", ["localhost", "localhost.localdomain", "Kubernetes", "_", "a" * 47 + "-b"])
def test_whatever_a_machine_is_called_its_own_name_will_do(host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: on a machine called localhost, `qd server` refused the default name, and suggested a name in
    lower-case letters."""
    monkeypatch.setattr(socket, "gethostname", lambda: host)
    MachineSettings(own_name(), "10.0.0.1").validate()


def test_commands_on_a_machine_find_its_cluster(tmp_path: Path) -> None:
    assert reached_from_here(tmp_path) is None
    replace(MACHINE, endpoints=("10.0.0.2:7410",)).save(tmp_path)
    assert reached_from_here(tmp_path) is None  # a node has no administrator's certificate
    pki = Pki.create(tmp_path / "pki")
    assert reached_from_here(tmp_path) == (["10.0.0.1:7410", "10.0.0.2:7410"], pki.admin)
    command = CliSettings(folder=tmp_path)
    assert command.resolve_endpoints() == ["10.0.0.1:7410", "10.0.0.2:7410"]
    assert command.tls_files() == pki.admin
    assert replace(command, endpoints=("10.0.0.2:7410",)).tls_files() == pki.admin
    # this endpoint belongs to another cluster
    assert replace(command, endpoints=("10.9.9.9:7410",)).tls_files() is None
