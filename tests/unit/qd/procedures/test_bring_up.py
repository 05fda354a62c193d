"""Starting a cluster succeeds when the cluster serves, and otherwise leaves nothing behind."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from controlplane.client import GrpcClient
from controlplane.local import ports
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan
from controlplane.qd.procedures import bring_up
from controlplane.recovery.encryption import generate_key_file
from tests.unit.chaos.fakes import JumpingClock
from tests.unit.local.pods_support import Node
from tests.unit.local.support import script
from tests.unit.qd.cli.commands import PORT_BASE, SHAPE, qd


def test_up_that_does_not_serve_in_time_leaves_nothing_running(root: Path, program: Path) -> None:
    result = qd("local", "up", *SHAPE, "--timeout", "0.2")
    assert result.exit_code == 1
    assert "replicas ready: 0 of 1 before the timeout" in result.stderr
    assert "stopping the processes that were started: r1, node-1" in result.stderr
    assert LocalCluster.open(root).running() == []


def test_up_ends_when_a_replica_ends_and_says_why(root: Path, program: Path) -> None:
    script(program, "echo cannot bind; exit 2")
    result = qd("local", "up", *SHAPE)
    assert result.exit_code == 1
    assert "cannot bind" in result.stderr
    assert LocalCluster.open(root).running() == []


def test_up_looks_at_the_manifest_before_it_starts_anything(root: Path, program: Path, tmp_path: Path) -> None:
    (tmp_path / "web.yaml").write_text("kind: [")
    result = qd("local", "up", *SHAPE, "--apply", str(tmp_path / "web.yaml"))
    assert result.exit_code == 2
    assert "web.yaml: not valid YAML" in result.stderr
    assert not root.exists()


def test_up_retries_the_manifest_for_its_whole_timeout_and_then_names_the_logs(
    root: Path, program: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the command gave up after 10 s, stopped the cluster, and then blamed the stopped replicas."""
    clock = JumpingClock()
    began_s = clock.monotonic()
    monkeypatch.setattr(bring_up, "GrpcClient", partial(GrpcClient, clock=clock))
    monkeypatch.setattr(bring_up, "wait_members", AsyncMock())
    monkeypatch.setattr(bring_up, "wait_nodes", AsyncMock())
    (tmp_path / "web.yaml").write_text("{apiVersion: v1, kind: ConfigMap, metadata: {name: web}}")
    result = qd("local", "up", *SHAPE, "--timeout", "20", "--apply", str(tmp_path / "web.yaml"))
    assert result.exit_code == 1
    assert "cannot apply the manifest" in result.stderr
    assert "the logs are in .quarterdeck/logs" in result.stderr
    assert clock.monotonic() - began_s > 15


def test_a_new_cluster_with_a_plain_archive_at_a_url_is_not_created(root: Path, program: Path) -> None:
    result = qd("local", "up", *SHAPE, "--archive", "memory://backups")
    assert (result.exit_code, root.exists()) == (2, False)
    assert "--archive-recipients" in result.stderr


def test_an_old_cluster_with_an_archive_at_a_url_starts_once_it_has_a_key(
    root: Path, program: Path, snapshot_file: Path, tmp_path: Path
) -> None:
    LocalCluster.create(root, plan(replicas=1, nodes=1, port_base=PORT_BASE, archive=f"memory://{tmp_path.name}"))
    recipients = tmp_path / "recipients"
    recipients.write_text(generate_key_file(tmp_path / "key"))
    for command in (("local", "up"), ("snapshot", "restore", str(snapshot_file), "--yes")):
        refused = qd(*command)
        assert (refused.exit_code, "--archive-recipients" in refused.stderr) == (2, True)
    assert list((root / "logs").iterdir()) == []
    for options in (("--archive-recipients", str(recipients)), ()):
        assert "before the timeout" in qd("local", "up", "--timeout", "0.1", *options).stderr
    assert LocalCluster.open(root).argv("r1").count(f"--archive-recipients={recipients}") == 1


def test_a_first_start_with_a_busy_port_leaves_nothing(
    root: Path, program: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the command left an incomplete cluster, which then refused the ports that the error message had
    suggested."""
    busy = f"127.0.0.1:{PORT_BASE + 10}"
    monkeypatch.setattr(ports, "is_free", lambda address: address != busy)
    refused = qd("local", "up", *SHAPE)
    assert (refused.exit_code, root.exists()) == (2, False)
    assert f"in use by another program: {busy}" in refused.stderr
    advised = refused.stderr.rpartition("--port-base ")[2].strip()
    again = qd("local", "up", *SHAPE[:-1], advised, "--timeout", "0.1")
    assert "before the timeout" in again.stderr


def test_a_first_start_that_lacks_a_program_leaves_what_was_there(
    root: Path, program: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    root.mkdir()
    (root / "notes").write_text("mine")
    monkeypatch.setenv("PATH", "/nowhere")
    refused = qd("local", "up", *SHAPE, "--store", "etcd")
    assert refused.exit_code == 2
    assert "etcd" in refused.stderr
    assert ((root / "notes").read_text(), LocalCluster.exists(root)) == ("mine", False)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("--replicas", "0"), "--replicas 0: must be 1 to 9"),
        (("--nodes", "900"), "--nodes 900"),
        (("--port-base", "80"), "--port-base 80"),
    ],
)
def test_up_refuses_numbers_out_of_range(root: Path, words: tuple[str, ...], said: str) -> None:
    result = qd("local", "up", *words)
    assert result.exit_code == 2
    assert said in result.stderr
    assert not root.exists()


def test_up_does_not_put_another_shape_over_the_data_of_a_stopped_cluster(cluster: LocalCluster) -> None:
    result = qd("local", "up", "--replicas", "5", "--nodes", "1", "--port-base", str(PORT_BASE))
    assert result.exit_code == 2
    assert "--replicas 1 --nodes 1" in result.stderr
    assert "--destroy" in result.stderr


def test_a_running_cluster_is_given_relays_and_kept(cluster: LocalCluster) -> None:
    """Regression: after ``make cluster; make chaos``, no link could be cut."""
    before = [cluster.start(name) for name in cluster.names]
    result = qd("local", "up", "--hosts", "links", "--timeout", "0.1")
    assert "restarting the replicas and agents behind relays" in result.stderr
    assert "before the timeout" in result.stderr  # these programs never become ready
    changed = LocalCluster.open(cluster.root)
    assert changed.running() == ["relay", "r1", "node-1"]
    assert not {changed.processes.pid(name) for name in changed.names} & set(before)
    assert "starting the replicas" not in qd("local", "up", "--timeout", "0.1").stderr


def test_a_failed_start_ends_no_pod_that_ran_before(cluster: LocalCluster) -> None:
    script(Path(LocalCluster.python), 'case "$*" in *"-m node"*) trap "touch pods-ended" PWR;; esac; sleep 60 & wait')
    (cluster.replica_dir("r1") / "wal").mkdir(parents=True)
    pod = Node(cluster.node_dir("node-1")).container("web")
    try:
        assert qd("local", "up", "--timeout", "0.5").exit_code == 1
        assert cluster.running() == []
        assert pod.poll() is None
        assert not (cluster.root / "pods-ended").exists()
    finally:
        cluster.down()
        pod.wait()
