"""Test machines find their own pods, and no others."""

from __future__ import annotations

import subprocess
from contextlib import ExitStack

import pytest

from chaos.cluster.machines import Machines
from controlplane.qd.local_cluster.faults.hosts import Hosts
from node.runtime.procs import MARKER

pytestmark = [pytest.mark.slow, pytest.mark.hosts]

_POD = 'mount --bind "$0" /mnt && echo mounted && exec cat'


def test_a_machine_does_not_claim_the_pods_of_another_run(tmp_path):
    """Regression: the end of one `qd chaos app` killed all pods of another one, which then failed its trial."""
    folders, pids = [tmp_path / project / "app" / "hosts" for project in ("my shop", "blog")], []
    with ExitStack() as stack:
        for folder in folders:
            (files := folder / "m1/node/pods/uid").mkdir(parents=True)
            command, environment = (
                ["unshare", "--mount", "sh", "-c", _POD, files],
                {MARKER: "uid", "PATH": "/usr/bin:/bin"},
            )
            pod = stack.enter_context(
                subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            )
            assert pod.stdout.readline() == b"mounted\n"
            pids.append([str(pod.pid)])
        assert [Machines(folder, Hosts(["m1"], network=511)).pids("m1") for folder in folders] == pids
