"""A restart of a machine's command, and settings that the machine refuses, end no pod."""

from __future__ import annotations

import json
import signal
import time
from pathlib import Path

import pytest

from controlplane.local.pods import running
from tests.e2e.machines import PATIENCE_S, machines_on
from tests.e2e.support import WEB, wait_until

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.hosts, pytest.mark.timeout(900)]

NAMES = ("m1", "m2", "m3")
#: Longer than a new leader waits for an agent of which it knows nothing.
_AWAY_S = 20


def test_pods_outlive_a_slow_restart_of_the_leaders_machine_and_refused_settings(tmp_path: Path) -> None:
    def pods() -> dict[str, dict[str, list[int]]]:
        return {name: running(tmp_path / name / "node", machines.boot_id(name)) for name in NAMES}

    with machines_on(tmp_path, NAMES, network=459) as machines:
        machines.type("m1", "server")
        for name in NAMES[1:]:
            machines.join(name, "m1")
        wait_until(lambda: machines.qd("m1", "get", "nodes").count(" Ready") == len(NAMES), PATIENCE_S)
        machines.qd("m1", "apply", "-f", "examples/privileged/default.yaml")
        machines.qd("m1", "apply", "-f", str(WEB))
        machines.qd("m1", "rollout", "status", "deployment/web")
        before, leader = pods(), json.loads(machines.qd("m1", "status", "-o", "json"))["leader"]
        assert before[leader]

        assert machines.stop(leader, signal.SIGTERM) == 0
        time.sleep(_AWAY_S)
        machines.type(leader, "server")
        machines.wait_said(leader, " runs: ")
        for flag in ("--replica-arg=--encryption-provider-config=/missing", "--node-arg=--capacity=x"):
            done = machines.ask(leader, *machines.command(leader), "server", flag)
            assert (done.returncode != 0, "keeps the old ones" in done.stderr) == (True, True), done.stderr
        assert machines.qd(leader, "get", "nodes").count(" Ready") == len(NAMES)
        assert pods() == before

        assert machines.stop(leader, signal.SIGPWR) == 0
        assert not pods()[leader]
