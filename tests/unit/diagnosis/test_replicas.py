"""The problems that `qd status` finds in the answers of replicas: each message names the cause and the remedy."""

from __future__ import annotations

from typing import Any

from controlplane.diagnosis import cluster
from controlplane.diagnosis.replicas import ReplicaAnswer, of_one_replica
from controlplane.pb.quarterdeck.v1.operator_pb2 import CallerLoad
from tests.unit.diagnosis.answers import NAMES, down, up


def diagnose(replicas: list[ReplicaAnswer], leader: str | None, **local: Any) -> list[str]:
    return [str(finding) for finding in cluster.diagnose(replicas, leader, local=cluster.LocalFacts(**local))]


def test_a_healthy_cluster_has_nothing_to_say() -> None:
    assert diagnose([up(n) for n in NAMES], "r1") == []


def test_a_dead_replica_is_a_problem_although_the_others_serve() -> None:
    """Regression: `qd status` had no `!` with a dead replica."""
    dead = {"r3": "refused"}
    answers = [up("r1", unreached=dead), up("r2", unreached=dead), down("r3")]
    (said,) = diagnose(answers, "r1")
    assert said.startswith("Replica r3: does not answer")
    assert "on r3 `qd join ADDRESS --token TOKEN --rejoin`" in said
    assert diagnose(answers, "r1", processes={"r3": "stopped"})[0].endswith("Run `qd local start r3`")
    assert diagnose(answers, "r1", processes={"r3": "frozen"})[0].endswith("Run `qd local kill r3 --signal CONT`")


def test_a_local_replica_whose_process_runs_is_neither_started_nor_removed() -> None:
    """Regression: a replica that was starting needed `qd member remove`."""
    answers = [up("r1", unreached={"r2": "refused", "r3": "refused"}), down("r2"), down("r3")]
    majority, starting, stopped = diagnose(answers, None, processes={"r1": "runs", "r2": "runs", "r3": "stopped"})
    assert majority.endswith("Follow the advice for each replica")
    assert "may still be starting" in starting
    assert "qd member remove" not in starting
    assert stopped.endswith("Run `qd local start r3`")


def test_the_refusals_of_all_replicas_are_added_up_and_do_not_block_an_upgrade() -> None:
    def load(caller: str, started: float, refused: float) -> CallerLoad:
        return CallerLoad(caller=caller, operation="list pods", flow_schema="all", started=started, refused=refused)

    answers = [up("r1", callers=[load("noisy", 10, 60)]), up("r2", callers=[load("noisy", 30, 0), load("calm", 5, 0)])]
    (found,) = cluster.diagnose(answers, "r1")
    assert found.what == "'noisy' sends too many requests ('list pods'); FlowSchema all refuses 60% of them"
    assert not found.blocks_upgrade


def test_a_quiet_caller_is_not_blamed_for_a_request_that_a_stalled_replica_has_refused() -> None:
    """Regression: a node of a new cluster "sends too many requests" with 0 requests a second."""
    load = CallerLoad(caller="system:node:m2", operation="list services", started=0.1, refused=1 / 30)
    assert cluster.diagnose([up("r1", callers=[load]), up("r2")], "r1") == []


def test_on_an_etcd_cluster_a_silent_member_of_etcd_is_named() -> None:
    for reachable, critical in (((True, True, False), False), ((True, False, False), True)):
        members = [{"endpoint": f"e{n}:1", "reachable": one} for n, one in enumerate(reachable)]
        (found,) = cluster.diagnose([up(name, store_members=members) for name in NAMES], "r1")
        assert (found.cause, "e2:1" in found.what, found.critical) == ("etcd_member_down", True, critical)


def test_a_replica_alone_reports_a_missing_leader_but_blames_no_link() -> None:
    """Regression: a dead replica raised an alert about the network."""
    assert of_one_replica(up("r1", leader="r2").status) == []
    found = of_one_replica(up("r1", unreached={"r2": "refused"}).status)
    assert [one.cause for one in found] == ["no_leader"]


def test_a_replica_that_was_founded_with_another_token_is_named() -> None:
    """Regression: a typo in --cluster-token at the first start was ignored."""
    refusal = {"r3": "cluster 1: r3 is in cluster 2"}
    (said,) = diagnose([up("r1", unreached=refusal), up("r2", unreached=refusal), up("r3", cluster=2)], "r1")
    assert said.startswith("r3 is not in the same cluster as r1 and r2. The first start used another --cluster-token")
    assert "move their data directories aside" in said


def test_a_lost_majority_is_named_with_both_ways_out() -> None:
    """Regression: a lost majority was shown only as "down"."""
    said, *_ = diagnose([up("r1", unreached={"r2": "refused", "r3": "refused"}), down("r2"), down("r3")], None)
    assert said.startswith("no majority: 1 of 3 members answer, but writes need 2")
    assert "Start r2 and r3 again" in said
    assert "qd recover" in said


def test_without_a_majority_no_replica_claims_that_the_cluster_survives() -> None:
    cut = {"r2": "refused", "r3": "refused"}
    _, *silent = diagnose([up("r1", unreached=cut), down("r2"), down("r3")], None)
    assert [said.partition(". ")[0] for said in silent] == [
        f"Replica {name}: does not answer: the cluster has no majority" for name in cut
    ]


def test_a_closed_peer_port_is_named_by_who_meets_it() -> None:
    """Regression: if a firewall closed a peer port, the status was "link up", and there was never a leader."""
    closed = "no answer from 10.0.0.3:7412 in 1 s; it reaches us, so its peer port seems closed by a firewall"
    (said,) = diagnose([up("r1", unreached={"r3": closed}), up("r2"), up("r3")], "r1")
    assert said.startswith(f"r1 cannot connect to r3: {closed}. Check the network")


def test_a_clock_an_hour_off_is_named_whosever_it_is() -> None:
    """Regression: a clock that was wrong by an hour gave the advice "renew the certificate"."""
    (said,) = diagnose([up("r1"), up("r2", clock_s=3600), up("r3", clock_s=0.3)], "r1")
    assert said.startswith("the clock of r2 is 3600 s ahead")
    (said,) = diagnose([up(n, clock_s=3600) for n in NAMES], "r1")
    assert said.startswith("the clock of this machine is 3600 s behind")
    dead = {"r3": "refused"}
    ends = [up("r1", unreached=dead), up("r2", unreached=dead), down("r3", error="Ssl handshake failed")]
    (said,) = diagnose(ends, "r1")
    assert "compare the clocks" in said


def test_a_full_disk_is_named() -> None:
    """Regression: a full disk was shown only as "down"."""
    (said,) = diagnose([up("r1"), up("r2"), down("r3", closed="closed, its disk is full: 5 bytes are free")], "r1")
    assert said.startswith("r3 is closed, its disk is full: 5 bytes are free")


def test_an_alarm_that_all_tell_is_told_once() -> None:
    assert diagnose([up(n, problems=["the store is full"]) for n in NAMES], "r1") == [
        "r1, r2 and r3: the store is full"
    ]


def test_a_leader_that_does_not_archive_is_named_if_others_would() -> None:
    """Regression: after a replica without --archive became the leader, nothing was archived, and no message said so."""
    (said,) = diagnose([up("r1"), up("r2", archives=True), up("r3", archives=True)], "r1")
    assert said.startswith("nothing is archived: the leader r1 was started without --archive, but r2 and r3 have it")
    assert diagnose([up(n) for n in NAMES], "r1") == []


def test_a_replica_that_reads_its_state_back_is_catching_up_and_says_how_far_it_is() -> None:
    """Regression: a restarted replica looked dead until it served."""
    (said,) = diagnose([up("r1"), up("r2"), down("r3")], "r1")
    assert said.startswith("r3 has started and counts for the majority, but does not serve clients yet")
    ahead: Any = {"commit_index": 10_000, "applied_index": 10_000}
    behind = up("r3", commit_index=10_000, applied_index=2_500)
    (said,) = diagnose([up("r1", **ahead), up("r2", **ahead), behind], "r1")
    assert said.startswith("r3 is catching up: it has applied 2,500 of 10,000 log entries (25%)")


def test_a_leader_without_an_archive_does_not_block_an_upgrade() -> None:
    """Regression: `qd upgrade` of the first machine waited until the leader, which was upgraded later, archived too."""
    (found,) = cluster.diagnose([up("r1"), up("r2", archives=True), up("r3")], "r1")
    assert (found.cause, found.blocks_upgrade) == ("leader_does_not_archive", False)
