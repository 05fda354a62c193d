"""An agent and its machine's command notice when the other one stops working."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import pytest

from controlplane.network.serving import ServingReport, report_path
from controlplane.network.serving_link import ReportReceiver, ReportSender

REPORT = ServingReport(served=("10.0.0.100",))


@pytest.fixture
def command(tmp_path):
    with closing(ReportReceiver(tmp_path)) as made:
        yield made


@pytest.fixture
def agent(tmp_path):
    with closing(ReportSender(tmp_path)) as made:
        yield made


def test_a_report_expires_unless_it_is_renewed_although_its_file_stays(command, agent, tmp_path):
    REPORT.save(report_path(tmp_path))
    assert [command.current(now_s) for now_s in (0, 100)] == [REPORT, REPORT], "the agent has not started yet"
    agent.send(REPORT, 100)
    assert [command.current(now_s) for now_s in (100, 104, 106)] == [REPORT, REPORT, None]
    agent.send(last := replace(REPORT, valid_s=60), 110)
    assert [command.current(now_s) for now_s in (110, 169, 171)] == [last, last, None]


def test_the_crash_of_the_agent_overrules_its_last_renewal(command, agent, tmp_path):
    agent.send(REPORT, 0)
    REPORT.orphaned().save(report_path(tmp_path))
    assert [command.current(now_s) for now_s in (0, 11)] == [REPORT.orphaned(), None]


def test_the_agent_reports_the_problem_of_its_command(command, agent):
    def problem_after(*times_s):
        for now_s in times_s:
            agent.send(REPORT, now_s)
        return agent.problem

    assert problem_after(0, 100) == "", "the agent itself has paused"
    assert "hangs" in problem_after(*range(101, 107))
    command.current(107, "frames are lost")
    assert problem_after(107) == "frames are lost"
    command.socket.close()
    assert "does not run" in problem_after(*range(108, 115))
    command.close()
    assert problem_after(115) == ""
