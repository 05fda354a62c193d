"""h2spec judges the HTTP/2 server of a replica."""

import re
import subprocess
from pathlib import Path

import pytest

from controlplane.qd.local_cluster.cluster import LocalCluster
from tests import go_programs
from tests.e2e.support import Qd

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), pytest.mark.needs("go", "golang-go")]

PORT_BASE = 14_650
#: A replica announces a table of 0 bytes, but tolerates the default size. Two other tests of h2spec need that, because
#: they ignore the announcement.
_TOLERATED = "Sends a dynamic table size update larger than the value of SETTINGS_HEADER_TABLE_SIZE"


def test_a_replica_passes_the_tests_of_h2spec(tmp_path):
    qd = Qd(tmp_path)
    try:
        qd.ok("local", "up", "--replicas=1", "--nodes=1", f"--port-base={PORT_BASE}")
        host, port = LocalCluster.open(qd.root).spec.endpoints[0].split(":")
        options = [
            f"--host={host}",
            f"--port={port}",
            "--path=/version",
            "--tls",
            "--insecure",
            "--strict",
            "--timeout=5",
        ]
        folder = Path(go_programs.__file__).parent
        done = subprocess.run(
            ["go", "tool", "h2spec", *options], cwd=folder, capture_output=True, text=True, check=False
        )
    finally:
        qd.run("local", "down", "--destroy", "--yes")
    failures = done.stdout.rpartition("Failures:")[2] + done.stderr
    assert re.findall(r"\u00d7 \d+: (.*)", failures) == [_TOLERATED], failures
    assert "146 tests, 145 passed" in failures
