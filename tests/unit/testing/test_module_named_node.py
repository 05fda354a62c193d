"""A project may have its own module ``node``, although the agent's package has that name."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from controlplane.base.processes.packages import NODE_PACKAGE, is_node_hidden, with_our_node

PROGRAM = """
{before}
import quarterdeck
with quarterdeck.cluster(nodes={nodes!r}):
    import node{part}
    print(node{part}.WHOSE)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "before", "nodes"),
    [("node/server.py", "import node.server", 1), pytest.param("node.py", "", "real", marks=pytest.mark.long)],
)
def test_the_cluster_runs_and_the_name_stays_the_users(tmp_path: Path, file: str, before: str, nodes: object) -> None:
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).write_text("WHOSE = 'mine'")
    if before:
        (tmp_path / "node" / "__init__.py").touch()
    program = PROGRAM.format(before=before, nodes=nodes, part=".server" if before else "")
    environment = {**os.environ, "PYTHONPATH": str(tmp_path)}
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, env=environment, capture_output=True, text=True
    )
    assert (done.returncode, done.stdout) == (0, "mine\n"), done.stderr


def test_the_module_path_of_agents_changes_only_if_it_hides_their_package(tmp_path: Path) -> None:
    assert with_our_node(str(tmp_path)) == str(tmp_path)
    (project := tmp_path / "project").mkdir()
    (project / "node.py").touch()
    assert with_our_node(str(project)) == f"{NODE_PACKAGE.parent}:{project}"


def test_the_agents_package_and_its_compiled_copy_are_recognized(tmp_path: Path) -> None:
    """Regression: the sources came before the compiled copy, so local clusters never ran compiled modules."""
    assert not is_node_hidden()
    shutil.copytree(NODE_PACKAGE, tmp_path / "node", ignore=shutil.ignore_patterns("__pycache__"))
    assert with_our_node(str(tmp_path)) == str(tmp_path)
