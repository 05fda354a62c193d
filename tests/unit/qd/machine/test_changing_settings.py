"""A change of one setting changes no other, and a change that the machine refuses is taken back."""

from __future__ import annotations

import json
import random
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import click
import pytest

from controlplane.__main__ import main as replica
from controlplane.base.errors import ConfigError
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import EtcdAccess
from controlplane.qd.cli import server
from controlplane.qd.cli.store_options import changed_access
from controlplane.qd.machine import trial
from controlplane.qd.machine.flags import REPEATABLE, merge_flags, remove_flags
from controlplane.qd.machine.running import REPLICA, MachineProcesses
from controlplane.qd.machine.settings import MachineSettings
from node.__main__ import main as agent
from tests.unit.qd.machine.settings_support import FOUNDER

KEYS = "--encryption-provider-config=/etc/keys.yaml"
QUOTA = "--quota-backend-bytes=4294967296"


def options_of(*commands: click.Command) -> list[click.Parameter]:
    return [option for command in commands for option in command.params]


def test_a_larger_quota_keeps_encryption_on() -> None:
    """Regression: one --replica-arg replaced all earlier ones."""
    machine = FOUNDER.changed({"replica_args": (KEYS,)}).changed({"replica_args": (QUOTA,)})
    assert machine.replica_args == (KEYS, QUOTA)


@pytest.mark.parametrize(
    ("saved", "given", "merged"),
    [
        ("--a 1 --b=2", "--a=3", "--a=3 --b=2"),
        ("--a=1 --b 2", "--a -1", "--a=-1 --b=2"),
        ("--a 1 --b 2", "--a=1", "--a 1 --b 2"),
        ("--archive=x --archive-keep=y", "--archive=z", "--archive=z --archive-keep=y"),
        ("--label=a=1 --label b=2", "--label a=3 --label=c=4", "--label=a=3 --label=b=2 --label=c=4"),
        ("--taint=a=1:NoSchedule", "--taint=a:NoExecute", "--taint=a=1:NoSchedule --taint=a:NoExecute"),
        ("--taint=a=1:NoSchedule", "--taint=a:NoSchedule", "--taint=a:NoSchedule"),
        ("--dial=h:1=p:1 --dial=h:2=p:2", "--dial=h:1=p:3", "--dial=h:1=p:3 --dial=h:2=p:2"),
    ],
)
def test_a_flag_replaces_only_the_same_setting(saved: str, given: str, merged: str) -> None:
    assert merge_flags(saved.split(), given.split()) == tuple(merged.split())


@pytest.mark.parametrize(
    ("name", "gone"),
    [("--a", "--a=1"), ("a", "--a=1"), ("--a=2", "--a=1"), ("--proxy", "--no-proxy"), ("--label=x", "--label=x=1"),
     ("--label", "--label=x=1 --label=xy=2"), ("--taint=x", "--taint=x:NoExecute"), ("--taint=x:NoSchedule", "")],
)  # fmt: skip
def test_only_the_named_flag_is_removed(name: str, gone: str) -> None:
    saved = ("--a=1", "--ab=2", "--no-proxy", "--label=x=1", "--label=xy=2", "--taint=x:NoExecute")
    assert remove_flags(saved, [name]) == tuple(one for one in saved if one not in gone.split())


def test_a_value_without_its_flag_is_refused_and_not_quoted() -> None:
    with pytest.raises(ConfigError, match="need a flag") as caught:
        merge_flags(["--always-tunnel"], ["secret"])
    assert "secret" not in str(caught.value)


def test_the_merge_knows_all_repeatable_and_opposite_flags_of_both_programs() -> None:
    options = options_of(replica, agent)
    assert {one.opts[0] for one in options if one.multiple} == REPEATABLE
    for one in options:
        assert merge_flags(one.opts[:1], one.secondary_opts) == tuple(one.secondary_opts or one.opts[:1])


@pytest.mark.parametrize("seed", range(20))
def test_the_agent_reads_merged_flags_as_it_would_read_all_changes_in_one_line(seed: int) -> None:
    def parsed(flags: list[str]) -> dict[str, object]:
        found = agent.make_context("agent", ["--name=n", "--endpoints=h:1", "--state-dir=d", *flags]).params
        return found | {"labels": dict(one.split("=") for one in found["labels"])}

    chance, machine, everything = random.Random(seed), FOUNDER, list[str]()
    for _ in range(10):
        value, key = str(chance.randint(1, 3)), chance.choice("ab")
        flags = chance.choice(
            [["--label", f"{key}={value}"], [f"--label={key}={value}"], ["--shutdown-grace", value], ["--no-proxy"],
             [f"--shutdown-grace={value}"], ["--proxy"], ["--always-tunnel"], ["--log-max-files", value]]
        )  # fmt: skip
        machine = machine.changed({"node_args": tuple(flags)})
        everything += flags
        assert parsed(list(machine.node_args)) == parsed(everything)


def test_the_command_line_merges_with_the_file_and_both_with_the_saved_flags(tmp_path: Path) -> None:
    (tmp_path / "qd.yaml").write_text("node-arg: [--b=file, --c=file, --d=file]\nremove-node-arg: [--e, --f]\n")
    typed = {"node_arg": ("--c=typed", "--f=typed"), "remove_node_arg": ("--d",), "replica_arg": ()}
    _, words = server.read_machine_settings(tmp_path / "qd.yaml", typed)
    before = replace(FOUNDER, node_args=("--a=saved", "--d=saved", "--e=saved"), replica_args=(KEYS,))
    after = before.changed(words)
    assert after == replace(before, node_args=("--a=saved", "--b=file", "--c=typed", "--f=typed"))
    assert after.changed(words) == after


def test_a_flag_that_a_joined_replica_has_copied_is_removed_by_name_too() -> None:
    joined = replace(FOUNDER, cluster_flags=("--audit-log-path", "x", "--heartbeat-ms", "50"))
    assert joined.changed({"remove_replica_args": ("--audit-log-path",)}).cluster_flags == ("--heartbeat-ms=50",)


def test_a_new_address_of_etcd_keeps_the_credentials_and_only_an_empty_option_removes_one() -> None:
    saved = EtcdAccess(endpoints=["e1:2379"], ca=b"ca", cert=b"cert", key=b"key", user="u", password="p")
    assert changed_access(saved, {"store": "etcd://e2:2379"}) == EtcdAccess(
        endpoints=["e2:2379"], ca=b"ca", cert=b"cert", key=b"key", user="u", password="p"
    )
    assert changed_access(saved, {"store_user": ""}) == EtcdAccess(
        endpoints=["e1:2379"], ca=b"ca", cert=b"cert", key=b"key"
    )


def test_the_default_that_0_9_0_has_saved_ends_no_pods_but_the_option_does(tmp_path: Path) -> None:
    FOUNDER.save(tmp_path)
    saved = json.loads((tmp_path / "machine.json").read_text())
    assert "stop_pods" not in saved, "0.9.0 would refuse the file"
    (tmp_path / "machine.json").write_text(json.dumps(saved | {"leave_pods": False}))
    assert MachineSettings.load(tmp_path) == replace(FOUNDER, leave_pods=True)
    replace(FOUNDER, leave_pods=False).save(tmp_path)
    assert MachineSettings.load(tmp_path) == replace(FOUNDER, leave_pods=False)


def test_the_runtime_does_not_change_under_existing_pods(tmp_path: Path) -> None:
    (tmp_path / "node/pods/uid").mkdir(parents=True)
    with MachineProcesses(tmp_path, say=print) as running, pytest.raises(ConfigError, match="--runtime=process"):
        running.change_settings(FOUNDER, FOUNDER.changed({"node_args": ("--runtime=cri",)}))


@pytest.mark.parametrize("was_running", [True, False])
async def test_a_machine_returns_to_its_old_settings_if_the_replica_refuses_the_new_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, was_running: bool
) -> None:
    async def live(running: MachineProcesses, *_: object, **__: object) -> None:
        running._start(REPLICA, [sys.executable, "-c", "raise SystemExit('a key is missing')"])
        running._started_s[REPLICA] -= 60  # it has read a large log first
        await running.watch()

    monkeypatch.setattr(server.life, "live", live)
    monkeypatch.setattr(server, "until_stopped", lambda work, **_: work)
    monkeypatch.setattr(server, "begin_anew", restart := Mock(side_effect=trial.check_refusal))
    after = replace(FOUNDER, replica_args=(QUOTA,))
    with MachineProcesses(tmp_path, say=print) as running:
        running.change_settings(FOUNDER, after)
        running.has_changed_settings = not was_running
        with pytest.raises(ConfigError, match=r"(?s)keeps the old ones.*a key is missing"):
            await server.run(running, after, server.greet)
    assert (MachineSettings.load(tmp_path), restart.called) == (FOUNDER, was_running)


def test_only_the_change_on_trial_is_taken_back(tmp_path: Path) -> None:
    after = replace(FOUNDER, replica_args=(QUOTA,))
    trial.begin(tmp_path, FOUNDER, after)
    replace(after, cluster_token="rejoined").save(tmp_path)
    assert not trial.take_back(tmp_path, "refused")
    replace(after, endpoints=("10.0.0.2:7410",), started=True).save(tmp_path)
    assert trial.take_back(tmp_path, "refused")
    assert MachineSettings.load(tmp_path) == replace(FOUNDER, endpoints=("10.0.0.2:7410",), started=True)
    assert not trial.take_back(tmp_path, "the old settings fail too")
