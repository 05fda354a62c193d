"""Both runtimes give the answers that a real kubelet gave, for the histories on which they once differed."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.kubelet_diff.recorded import FOLDER


@pytest.mark.hosts
@pytest.mark.timeout(900)
@pytest.mark.needs("containerd", "containerd")
@pytest.mark.needs("docker-registry", "docker-registry")
@pytest.mark.needs("go", "golang")
@pytest.mark.needs("skopeo", "skopeo")
@pytest.mark.long
def test_agents_agree_with_the_recorded_answers_of_a_kubelet(capfd):
    files = sorted(FOLDER.glob("*.json"))
    command = [sys.executable, "-m", "tests.kubelet_diff", *files]
    subprocess.run(command, cwd=FOLDER.parents[2], check=True)
    assert f" {len(files)} histories: " in capfd.readouterr().out
