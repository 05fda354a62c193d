"""Shell completion for ``qd`` and ``quarterdeck``: commands, kinds, files, and names of existing objects."""

from __future__ import annotations

import subprocess

import pytest
from click.testing import CliRunner

from controlplane.qd.cli.main import cli
from controlplane.qd.cli_common import candidates
from controlplane.qd.cli_common.common import CliSettings
from controlplane.qd.local_cluster.cluster import LocalCluster
from tests.unit.qd.cli.manifests import DEPLOYMENT, NODE, pod
from tests.unit.qd.cli.rig import Rig


def complete(line: str, settings: CliSettings | None = None) -> list[str]:
    """The completions for the end of the line, as ``type,word``."""
    env = {"_QD_COMPLETE": "bash_complete", "COMP_WORDS": line, "COMP_CWORD": str(len(line.split(" ")) - 1)}
    done = CliRunner(env=env).invoke(cli, prog_name="qd", obj=settings)
    assert done.stderr == "", "it would stand in the middle of the user's line"
    return done.stdout.split()


@pytest.mark.parametrize(
    ("line", "offered"),
    [
        ("qd get pods ", ["web-1", "web-2"]),
        ("qd get pods -n blue ", ["sea"]),
        ("qd -n blue get pods ", ["sea"]),
        ("qd describe pod/web-", ["pod/web-1", "pod/web-2"]),
        ("qd delete po web-1 web-2", ["web-2"]),
        ("qd scale deploy/", ["deploy/web"]),
        ("qd rollout status deploy/w", ["deploy/web"]),
        ("qd logs web", ["web-1", "web-2"]),
        ("qd logs dep", ["deployment/"]),
        ("qd logs deployment/", ["deployment/web"]),
        ("qd drain ", ["node-1"]),
        ("qd cordon node-1 no", ["node-1"]),
        ("qd get pods -n b", ["blue"]),
        ("qd logs web-1 --namespace bl", ["blue"]),
        ("qd -n b", ["blue"]),
        ("qd get depl", ["deploy", "deployment", "deployment.apps", "deployments", "deployments.apps"]),
    ],
)
def test_names_of_objects_are_offered(rig: Rig, line: str, offered: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(candidates, "_WAIT_S", 60.0)
    rig.put("{apiVersion: v1, kind: Namespace, metadata: {name: blue}}")
    for manifest in (NODE, DEPLOYMENT, pod("web-1"), pod("web-2"), pod("sea", namespace="blue")):
        rig.put(manifest)
    settings = CliSettings(endpoints=("127.0.0.1:1",), connect=rig.connect)
    assert complete(line, settings) == [f"plain,{word}" for word in offered]


@pytest.mark.parametrize(
    "line",
    ["qd apply -f ", "qd delete -f w", "qd snapshot restore s", "qd diff a b", "qd chaos run ./x", "qd verify h"],
)
def test_files_are_offered_where_files_are_taken(line: str) -> None:
    assert complete(line)[0].startswith("file,")


def test_experiments_are_offered() -> None:
    assert "plain,leader-kill" in complete("qd chaos run lead")
    assert "plain,leader-kill" in complete("qd chaos run node-kill leader")


def test_processes_of_the_folder_are_offered(cluster: LocalCluster) -> None:
    assert complete("qd local kill ") == ["plain,r1", "plain,node-1"]


def test_without_a_cluster_nothing_is_offered_and_nothing_said() -> None:
    for line in ("qd get pods ", "qd member promote ", "qd local kill ", "qd --ca x get pods "):
        assert complete(line) == []


def test_the_script_is_for_both_names_of_the_program() -> None:
    """Regression: ``quarterdeck`` had no completion."""
    script = CliRunner().invoke(cli, ["completion", "bash"], prog_name="qd").stdout
    told = subprocess.run(["bash", "-c", f"{script}\ncomplete -p qd quarterdeck"], capture_output=True, text=True)
    assert [line.split()[-1] for line in told.stdout.splitlines()] == ["qd", "quarterdeck"]
    for shell in ("zsh", "fish"):
        assert "quarterdeck" in CliRunner().invoke(cli, ["completion", shell], prog_name="qd").stdout
