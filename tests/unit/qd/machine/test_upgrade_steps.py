"""One run of ``qd upgrade``: it takes the upgrade lock before it checks anything, and always releases the lock at the
end."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import click
import pytest

from controlplane.base.errors import ConfigError
from controlplane.base.processes.process import version
from controlplane.base.releases import PREVIOUS
from controlplane.diagnosis.maintenance import LOCK_KEY, MaintenanceRecord
from controlplane.kube.errors import bad_request
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, Pod
from controlplane.qd.cli.store_options import access_of
from controlplane.qd.machine import programs, upgrade_steps
from controlplane.qd.machine.maintenance_lock import MaintenanceError
from controlplane.qd.machine.programs import command_of, try_programs
from controlplane.qd.machine.running import COMMAND, processes_of
from controlplane.qd.machine.settings import MachineSettings
from controlplane.qd.machine.upgrade import MachineState, UpgradePlan, UpgradeStep
from controlplane.qd.machine.upgrade_steps import UpgradeCaller, _agent_alone, _Begun, _Run, upgrade_machine
from controlplane.qd.old_access.grants import Grant, set_label
from controlplane.replica.moving.saved import save_access
from controlplane.rest.discovery import release as kubernetes_release
from controlplane.transport.ports.http import ObservabilityServer
from tests.e2e.support import wait_until
from tests.fakes.api import FakeApi
from tests.unit.local.support import script as executable
from tests.unit.node.virtual import VirtualClock
from tests.unit.qd.cli.commands import qd
from tests.unit.qd.machine.maintenance_support import FakeAdmin, FakeCluster

OLD, NEW = f"{PREVIOUS.number}+{PREVIOUS.code_id}", version()


CALLER = UpgradeCaller("qd upgrade", 60, partial(click.echo, err=True), click.echo)

ROTATION_ON_M3 = MaintenanceRecord(id="1", kind="rotation", host="m3")


class Run(_Run):
    """An upgrade in a cluster of three machines, whose state the test sets. The steps only record that they ran."""

    def __init__(self, folder: Path, clock: VirtualClock) -> None:
        self.done: list[str] = []
        self.parts = [
            MachineState("m1", OLD, OLD, leads=True),
            MachineState("m2", OLD, OLD),
            MachineState("m3", OLD, OLD),
        ]
        self.stops_at: UpgradeStep | None = None
        self.pods: list[Pod] = []
        self.grants: list[Grant] = []
        self.cluster = FakeCluster()
        self.cluster.clock = clock
        super().__init__(folder, MachineSettings("m2", "127.0.0.2"), FakeAdmin(self.cluster, "m2"), CALLER)

    async def _look(self) -> tuple[list[MachineState], list[str]]:
        return self.parts, []

    async def _pods(self) -> list[Pod]:
        return self.pods

    async def _review(self, decided: UpgradePlan) -> list[Grant]:
        return self.grants

    async def _do(self, step: UpgradeStep) -> None:
        self.done.append(step.name)
        if step is self.stops_at:
            await asyncio.Event().wait()
        if step is UpgradeStep.REPLACE:
            self.parts[1] = MachineState("m2", NEW, NEW)


async def test_the_steps_are_done_in_one_turn_and_the_next_machine_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = Run(tmp_path, VirtualClock())
    await run.replica_and_agent(dry_run=False)
    assert run.done == ["TRY", "SNAPSHOT", "REPLACE", "WAIT"]
    assert LOCK_KEY not in run.cluster.keys
    assert capsys.readouterr().out == f"m2 runs {NEW}\nnext: m3, then m1 (the leader)\n"


async def test_it_says_so_if_the_installed_code_already_runs(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Regression: pip had installed nothing, and the command reported a successful upgrade."""
    run = Run(tmp_path, VirtualClock())
    run.parts = [MachineState(part.name, NEW, NEW) for part in run.parts]
    await run.replica_and_agent(dry_run=False)
    said = capsys.readouterr().out
    assert "the installed code already runs" in said
    assert "upgraded" not in said


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize("field", ["replica_args", "cluster_flags"])
async def test_a_plain_archive_in_a_bucket_is_reported_before_any_change(tmp_path: Path, field, dry_run) -> None:
    machine = MachineSettings("m2", "127.0.0.2", **{field: ("--archive", "s3://bucket")})
    with pytest.raises(ConfigError, match=r"keygen.*--replica-arg=--archive-recipients=.*Nothing was changed"):
        await upgrade_machine(tmp_path, machine, CALLER, dry_run=dry_run)


async def test_the_review_uses_the_encryption_keys_that_the_machine_got_with_its_join(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: only the founder of a cluster could review encrypted objects."""
    run, review = Run(tmp_path, VirtualClock()), Mock(return_value=[])
    run.machine = replace(run.machine, cluster_flags=("--encryption-provider-config", "/etc/keys.yaml"))
    monkeypatch.setattr(upgrade_steps, "download_snapshot", AsyncMock())
    monkeypatch.setattr(upgrade_steps, "review_snapshot", review)
    await _Run._review(run, UpgradePlan((UpgradeStep.REPLACE,)))
    assert review.call_args.kwargs["encryption"] == Path("/etc/keys.yaml")


async def test_a_failed_grant_ends_the_upgrade_after_its_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = Run(tmp_path, VirtualClock())
    monkeypatch.setattr(run.admin, "api", Mock(patch=AsyncMock(side_effect=bad_request("refused"))))
    run.grants = [set_label(Namespace(metadata={"name": "shop"}), "key", "value")]
    with pytest.raises(MaintenanceError, match="still runs its old release"):
        await run.replica_and_agent(dry_run=False)
    assert run.done == ["TRY", "SNAPSHOT"]


async def test_a_kubelet_is_no_machine_to_upgrade(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: every upgrade ended with "next: k1"."""
    run, api = Run(tmp_path, VirtualClock()), FakeApi()
    of_kubelets = {"volumes.kubernetes.io/controller-managed-attach-detach": "true"}
    await api.create(Node(metadata={"name": "k1", "annotations": of_kubelets}))
    await api.create(Node(metadata={"name": "m4"}))
    status = SimpleNamespace(replicas=[], findings=[], leader="")
    monkeypatch.setattr(upgrade_steps, "read_status", lambda *_: asyncio.sleep(0, status))
    monkeypatch.setattr(run.admin, "api", api)
    monkeypatch.setattr(run.admin, "members", SimpleNamespace(members=lambda: asyncio.sleep(0, [])))
    parts, _ = await _Run._look(run)
    assert [part.name for part in parts] == ["m4"]


@pytest.mark.quick
def test_of_the_snapshots_saved_before_upgrades_the_two_newest_stay(tmp_path: Path) -> None:
    """Regression: every upgrade left a copy of the whole state in the machine's folder for good."""
    names = [f"before-upgrade-of-0.0.{patch}.qdsnap" for patch in (9, 10, 2)]
    for age, name in enumerate(names):
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (age, age))
    (tmp_path / "mine.qdsnap").touch()
    asyncio.run(Run(tmp_path, VirtualClock()).replica_and_agent(dry_run=False))
    assert {path.name for path in tmp_path.glob("*.qdsnap")} == {*names[1:], "mine.qdsnap"}


async def test_a_cluster_on_etcd_gets_a_snapshot_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the command only advised to save one, at a moment when it went on without it."""
    (tmp_path / "replica").mkdir()
    save_access(tmp_path / "replica", access_of({"store": "etcd://127.0.0.1:1"}))
    monkeypatch.setattr(upgrade_steps, "download_snapshot", download := AsyncMock(return_value=(7, 100)))
    run = Run(tmp_path, VirtualClock())
    monkeypatch.setattr(run.admin, "endpoints", ["127.0.0.1:2"], raising=False)
    await _Run._save_snapshot(run)
    assert download.await_args.args[-1].match("before-upgrade-of-*.qdsnap")


async def test_a_dry_run_changes_nothing(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = Run(tmp_path, VirtualClock())
    await run.admin.store.put(LOCK_KEY, ROTATION_ON_M3.encode().encode())
    with pytest.raises(MaintenanceError, match="@m3 began the rotation"):
        await run.replica_and_agent(dry_run=True)
    assert run.done == []
    assert capsys.readouterr().out.splitlines()[1].startswith("2. save a snapshot")


async def test_another_machines_turn_is_left_to_it(tmp_path: Path) -> None:
    run = Run(tmp_path, VirtualClock())
    await run.admin.store.put(LOCK_KEY, ROTATION_ON_M3.encode().encode())
    with pytest.raises(MaintenanceError, match="@m3 began the rotation"):
        await run.replica_and_agent(dry_run=False)
    assert run.done == []


async def test_what_passes_soon_is_waited_for_and_what_does_not_is_a_refusal(tmp_path: Path) -> None:
    clock = VirtualClock()
    run = Run(tmp_path, clock)
    run.parts[2] = MachineState("m3", OLD, OLD, serves=False)
    running = asyncio.create_task(run.replica_and_agent(dry_run=False))
    await clock.run_for(5)
    assert (run.done, LOCK_KEY in run.cluster.keys) == ([], True)
    await clock.run_for(20)
    with pytest.raises(MaintenanceError, match="replica m3 does not serve yet"):
        await running
    assert (run.done, LOCK_KEY in run.cluster.keys) == ([], False)


async def test_a_replica_that_fails_while_the_snapshot_is_saved_ends_the_upgrade(tmp_path: Path) -> None:
    """Regression: the other replicas were checked only before the snapshot was saved, which may take minutes. Two of
    three replicas could be down."""
    clock = VirtualClock()
    run = Run(tmp_path, clock)
    run.parts[2] = MachineState("m3", OLD, OLD, serves=False)
    replacing = asyncio.create_task(_Run._do(run, UpgradeStep.REPLACE))
    await clock.run_for(20)
    with pytest.raises(MaintenanceError, match="nothing was changed:\n! replica m3 does not serve yet"):
        await replacing


@pytest.mark.parametrize(
    ("step", "said", "is_locked"),
    [
        (UpgradeStep.SNAPSHOT, "still runs its old release", False),
        (UpgradeStep.WAIT, "run `qd upgrade` again", True),
    ],
)
async def test_who_interrupts_it_is_told_what_is_so_and_the_turn_is_free_unless_a_replica_is_being_replaced(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], step: UpgradeStep, said: str, is_locked: bool
) -> None:
    """Regression: the next machine got the lock while the old replica here still looked healthy and was about to
    stop."""
    clock = VirtualClock()
    run = Run(tmp_path, clock)
    run.stops_at = step
    running = asyncio.create_task(run.replica_and_agent(dry_run=False))
    await clock.run_for(1)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert (LOCK_KEY in run.cluster.keys) == is_locked
    assert said in capsys.readouterr().err


async def test_a_release_that_does_not_start_is_told_with_its_last_words_and_the_way_back(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir()
    (tmp_path / "log" / "replica.log").write_text("the disk is full\n")
    _Begun(OLD, ()).save(tmp_path / "upgrade.json")
    run = Run(tmp_path, VirtualClock())
    run.parts[1] = MachineState("m2", NEW, OLD, serves=False)
    with pytest.raises(MaintenanceError) as ended:
        await _Run._wait(run)  # no process of the machine runs any more
    for said in (
        "`qd server` has ended",
        "the disk is full",
        f"install {OLD} here",
        "before-upgrade-of-*.qdsnap",
    ):
        assert said in str(ended.value)


async def test_waiting_for_a_machine_ends_with_what_it_lacks(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    processes_of(tmp_path).enlist(COMMAND, os.getpid(), [])
    clock = VirtualClock()
    run = Run(tmp_path, clock)
    run.parts[1] = MachineState("m2", NEW, OLD)
    waiting = asyncio.create_task(_Run._wait(run))
    await clock.run_for(10)
    run.parts[1] = MachineState("m2", NEW, NEW, ready=False)
    await clock.run_for(51)
    with pytest.raises(MaintenanceError, match="not done after 60 s: its node is not Ready"):
        await waiting
    assert capsys.readouterr().err == f"  its agent runs {OLD}\n  its node is not Ready\n"


async def test_a_pod_that_has_finished_is_not_waited_for(tmp_path: Path) -> None:
    """Regression: the command waited until its timeout for a Job's pod that had finished, because such a pod never
    becomes Ready again."""
    _Begun(OLD, ("uid-1", "uid-2")).save(tmp_path / "upgrade.json")
    run = Run(tmp_path, VirtualClock())
    for name, phase in (("uid-1", "Succeeded"), ("uid-2", "Running")):
        pod = Pod()
        pod.metadata.namespace, pod.metadata.name, pod.metadata.uid, pod.status.phase = "default", name, name, phase
        run.pods.append(pod)
    assert await run._unready() == ["default/uid-2"]


def test_who_cannot_go_on_as_the_new_release_is_not_told_to(tmp_path: Path) -> None:
    processes = processes_of(tmp_path)
    with pytest.raises(ConfigError, match="Start `qd server`"):
        command_of(tmp_path)
    for script, said in (
        ("echo on; exec sleep 600", "still starting"),
        ("trap : USR1; echo on; while :; do sleep 1; done", "install the new release"),
    ):
        processes.start(COMMAND, ["/bin/sh", "-c", script], env={"PATH": os.defpath}, cwd=tmp_path)
        try:
            wait_until(lambda: processes.log_tail(COMMAND) == "on", 60)
            with pytest.raises(ConfigError, match=said):
                command_of(tmp_path)
        finally:
            processes.signal(COMMAND, signal.SIGKILL)
            processes.wait_gone(COMMAND)
            processes.log_path(COMMAND).unlink()


def test_a_python_that_was_found_on_path_runs_the_machine_as_well_as_another(tmp_path: Path) -> None:
    """Regression: `python .venv/bin/qd server` was treated as an installation in the current folder of `qd upgrade`."""
    processes = processes_of(tmp_path)
    listens = ["sh", "-c", "trap : USR1; echo on; while :; do sleep 1; done"]
    pid = processes.start(COMMAND, listens, env={"PATH": os.defpath}, cwd=tmp_path)
    try:
        wait_until(lambda: processes.log_tail(COMMAND) == "on", 60)
        assert command_of(tmp_path) == pid
    finally:
        processes.signal(COMMAND, signal.SIGKILL)
        processes.wait_gone(COMMAND)


async def test_a_release_that_lacks_something_is_found_out_before_anything_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "python"
    program.write_text("#!/bin/sh\necho Traceback >&2\necho no module named $3 >&2\nexit 1\n")
    program.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(program))
    with pytest.raises(ConfigError, match="no module named node"):
        await try_programs(tmp_path, MachineSettings("n4", "10.0.0.4", replica=False))


async def test_a_release_that_hangs_is_told_as_one_that_does_not_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the command ended with a traceback."""
    monkeypatch.setattr(sys, "executable", executable(tmp_path / "python", "exec sleep 60"))
    monkeypatch.setattr(programs, "_TRY_S", 0.01)
    with pytest.raises(ConfigError, match=r"does not start with these options .python -m node.: no answer within"):
        await try_programs(tmp_path, MachineSettings("n4", "10.0.0.4", replica=False))


def test_what_was_ready_before_outlives_the_command(tmp_path: Path) -> None:
    path = tmp_path / "upgrade.json"
    assert _Begun.load(path) is None
    _Begun(OLD, ("uid-1",)).save(path)
    assert _Begun.load(path) == _Begun(OLD, ("uid-1",))


@asynccontextmanager
async def http_port(build: str) -> AsyncIterator[int]:
    """The HTTP port of an agent with this version."""
    async with serving({"gitVersion": f"v{build}"}) as port:
        yield port


@asynccontextmanager
async def serving(versions: Mapping[str, str]) -> AsyncIterator[int]:
    server = ObservabilityServer("127.0.0.1:0", ready={}, versions=versions)
    await server.start()
    try:
        yield server.port
    finally:
        await server.stop()


async def test_a_machine_without_a_replica_comes_after_those_that_have_one(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: with an HTTP proxy in the environment, no replica answered."""
    async with (
        http_port(OLD) as replica, serving(kubernetes_release()) as upgraded, http_port(OLD) as agent,
        http_port(NEW) as new,
    ):  # fmt: skip
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{replica}")
        monkeypatch.setattr(programs, "_ASK_S", 60.0)
        endpoints = (f"127.0.0.1:{replica - 1}", f"127.0.0.1:{upgraded - 1}")
        machine = MachineSettings("n4", "127.0.0.1", port=agent - 5, replica=False, endpoints=endpoints)
        with pytest.raises(
            MaintenanceError,
            match=f"must be upgraded first, .*: 127.0.0.1:{replica} .{PREVIOUS.number}",
        ) as refused:
            await _agent_alone(tmp_path, machine, CALLER, dry_run=False)
        assert str(upgraded) not in str(refused.value)
        await _agent_alone(tmp_path, replace(machine, endpoints=endpoints[1:]), CALLER, dry_run=True)
        assert "the pods continue to run" in capsys.readouterr().out
        await _agent_alone(tmp_path, replace(machine, port=new - 5), CALLER, dry_run=False)
        assert "nothing to do" in capsys.readouterr().out


def test_a_folder_without_a_machine_is_named(tmp_path: Path) -> None:
    result = qd("--folder", str(tmp_path), "upgrade")
    assert result.exit_code == 2
    assert f"{tmp_path} contains no machine of `qd server`" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"replica_args": ("--no-such-flag",)},
        {"node_args": ("--no-such-flag",)},
        {"node_args": ("--no-such-flag",), "kubelet": True},
    ],
)
async def test_an_unknown_flag_is_refused_before_a_restart(tmp_path, options):
    machine = MachineSettings("m1", "127.0.0.1", cluster_cidr="127.128.0.0/16", replica="replica_args" in options)
    with pytest.raises(ConfigError, match=r"No such option.*--no-such-flag"):
        await try_programs(tmp_path, replace(machine, **options))
