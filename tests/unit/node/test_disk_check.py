"""An agent finds out that its disk has failed, and says so even if its event loop is blocked."""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from unittest.mock import Mock

import pytest

from controlplane.api.nodes.node_pressure import set_pressure_conditions
from controlplane.diagnosis.symptoms import symptom_of
from controlplane.diagnosis.workload import of_nodes
from controlplane.kube.objects import SLOW_DISK
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.transport.ports.listener import bind_http
from node.disk_check import DiskCheck
from tests.e2e.support import wait_until


@pytest.fixture
def listener():
    with bind_http("127.0.0.1", 0) as made:
        yield made


@pytest.fixture
def check(tmp_path, listener, monkeypatch):
    monkeypatch.setattr("node.disk_check._PAUSE_S", 0.005)
    made = DiskCheck(tmp_path)
    made.start(listener)
    yield made
    made.stop()


def test_a_read_only_disk_has_failed_but_a_full_one_has_not(check, monkeypatch):
    def sync(_descriptor):
        raise OSError(code, os.strerror(code))

    code = errno.EROFS
    monkeypatch.setattr(os, "fdatasync", sync)
    wait_until(lambda: "Read-only file system" in check.trouble, 60)
    code = errno.ENOSPC
    wait_until(lambda: not check.trouble, 60)


def test_status_learns_of_a_hung_disk_without_the_event_loop(check, listener, monkeypatch):
    thawed = threading.Event()
    monkeypatch.setattr("node.disk_check.HUNG_S", 0.05)
    monkeypatch.setattr(os, "fdatasync", lambda _: thawed.wait(120))
    endpoint = f"127.0.0.1:{listener.getsockname()[1]}"
    wait_until(lambda: "has not answered for" in asyncio.run(symptom_of(endpoint)), 60)
    thawed.set()
    wait_until(lambda: not check.trouble, 60)


@pytest.mark.slow
def test_status_tells_a_hung_process_from_one_that_has_ended(listener):
    endpoint = f"127.0.0.1:{listener.getsockname()[1]}"
    wait_until(lambda: "hangs" in asyncio.run(symptom_of(endpoint)), 60)
    listener.close()
    wait_until(lambda: "does not run" in asyncio.run(symptom_of(endpoint)), 60)


def test_a_slow_disk_is_a_problem_of_the_node_while_it_lasts(check, monkeypatch):
    is_quick = threading.Event()
    monkeypatch.setattr("node.disk_check._SLOW_S", 0.0)
    monkeypatch.setattr("node.disk_check._SHORT_PAUSE_S", 0.0)
    monkeypatch.setattr(os, "fdatasync", lambda _: is_quick.wait(0.05))
    wait_until(lambda: check.is_slow, 60)
    node = Node(status={"conditions": [{"type": "Ready", "status": "True"}]})
    for pressures in ([SLOW_DISK], []):
        set_pressure_conditions(node.status, pressures, 0)
        assert [finding.status for finding in of_nodes([node])] == pressures
    monkeypatch.setattr("node.disk_check._SLOW_S", 4.0)
    is_quick.set()
    wait_until(lambda: not check.is_slow, 60)


@pytest.mark.parametrize(
    ("codes", "has_failed"), [([errno.EUCLEAN], True), ([errno.EIO, errno.EMFILE], True), ([errno.EMFILE], False)]
)
def test_corruption_is_a_failure_and_an_error_of_the_process_changes_nothing(tmp_path, monkeypatch, codes, has_failed):
    check = DiskCheck(tmp_path)
    for code in codes:
        monkeypatch.setattr(os, "fdatasync", Mock(side_effect=OSError(code, os.strerror(code))))
        check._test(writes=True)
    assert bool(check.trouble) == has_failed
