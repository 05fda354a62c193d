"""The stamps that pods of a StatefulSet write as evidence. The tests freeze and kill real processes."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

import pytest

from chaos.cluster.local import LocalDriver
from chaos.history import Header, Recorder, Stamp
from chaos.workload import stateful_pod
from chaos.workload.load import Load, Rates
from chaos.workload.stateful import StampFile
from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan

PROGRAM = Path(stateful_pod.__file__).read_text()


class Pods:
    """Processes for one ordinal, started as a node would start them."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._file = StampFile(folder / "stamps")
        self._processes: list[subprocess.Popen[bytes]] = []
        self.seen: list[Stamp] = []

    def start(self, uid: str) -> subprocess.Popen[bytes]:
        environment = {"POD_NAME": "db-0", "POD_UID": uid, "NODE_NAME": f"node-of-{uid}"}
        process = subprocess.Popen([sys.executable, "-ISc", PROGRAM, str(self._folder)], env=environment)
        self._processes.append(process)
        return process

    def until(self, holds: Callable[[Stamp], bool]) -> Stamp:
        """Return the next stamp that satisfies the condition."""
        deadline_s = time.monotonic() + 60
        while time.monotonic() < deadline_s:
            news = self._file.news()
            self.seen += news
            if found := next((stamp for stamp in news if holds(stamp)), None):
                return found
            time.sleep(0.02)
        raise AssertionError(f"not said within a minute: {self.seen}")

    def end(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[Pods]:
    made = Pods(tmp_path)
    try:
        yield made
    finally:
        made.end()


def test_who_comes_while_another_is_frozen_says_beside_whom_until_that_one_has_ended(pods: Pods) -> None:
    first = pods.start("a")
    alone = pods.until(lambda stamp: stamp.uid == "a")
    assert (alone.pod, alone.node, alone.beside) == ("db-0", "node-of-a", "")
    first.send_signal(signal.SIGSTOP)
    second = pods.start("b")
    pods.until(lambda stamp: (stamp.uid, stamp.beside) == ("b", "a"))
    first.kill()
    after = pods.until(lambda stamp: (stamp.uid, stamp.beside) == ("b", ""))
    assert after.at_ns > alone.at_ns
    second.terminate()
    assert second.wait(60) == 0


@pytest.mark.parametrize(("runtime", "works"), [("process", True), ("cri", False)])
async def test_where_pods_have_the_files_of_an_image_nothing_is_known_of_them(
    tmp_path: Path, runtime: str, works: bool
) -> None:
    """Regression: the run ended after 45 s without a verdict, because its pods run commands of the machine, which such
    nodes refuse."""
    cluster = LocalCluster(tmp_path, plan(replicas=1, nodes=1, port_base=9000, runtime=runtime))
    with Recorder(tmp_path / "history.jsonl", Header("run", "/", "", []), SystemClock()) as recorder:
        load = Load(
            ["127.0.0.1:9010"], ("127.0.0.1", 9010), prefix="/", recorder=recorder, rates=Rates(), clock=SystemClock(),
            rand=SystemRand(), parts=["stateful"], api=cast(Any, object()), cluster=LocalDriver(cluster),
        )  # fmt: skip
        await load.close()
    assert (load._stateful is not None) is works


def test_a_line_that_is_still_being_written_is_read_when_it_is_whole(tmp_path: Path) -> None:
    path = tmp_path / "stamps"
    file = StampFile(path)
    assert file.news() == []
    path.write_text("5 db-0 a node-1 -\n6 db-0 a no")
    assert file.news() == [Stamp(5, "db-0", "a", "node-1")]
    path.write_text(path.read_text() + "de-1 b\n")
    assert file.news() == [Stamp(6, "db-0", "a", "node-1", beside="b")]
    assert file.news() == []
