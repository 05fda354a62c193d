"""Which replica leads and which ones lag behind, according to the replicas' answers."""

from __future__ import annotations

from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code, StatusError
from controlplane.pb.quarterdeck.v1.operator_pb2 import MemberStatus, StatusResponse
from controlplane.qd.console.history import ConsoleHistory
from controlplane.qd.console.replicas import Explain, ReplicaMonitor, replicas_view

MEMBERS = [MemberStatus(name=f"r{n}", client_endpoint=f"h{n}:1") for n in (1, 2, 3)]


def said(name: str, leader: str, *, term: int = 3, applied: int = 100) -> StatusResponse:
    role = "leader" if name == leader else "follower"
    return StatusResponse(name=name, leader=leader, role=role, term=term, applied_index=applied)


def test_a_replica_that_does_not_answer_is_named_by_the_others() -> None:
    found = replicas_view({"h1:1": said("r1", "r1"), "h2:1": said("r2", "r1"), "h3:1": None}, MEMBERS, newest_before=0)
    assert (found["leader"], found["term"], found["needed"]) == ("r1", 3, 2)
    assert found["rows"][2] == {
        "endpoint": "h3:1", "name": "r3", "role": "", "term": None, "behind": None,
    }  # fmt: skip


def test_nobody_leads_when_no_majority_says_so() -> None:
    answers = {"h1:1": said("r1", "r1"), "h2:1": None, "h3:1": None}
    assert replicas_view(answers, MEMBERS, newest_before=0)["leader"] is None


def test_who_lacks_what_others_had_a_moment_ago_is_behind() -> None:
    answers = {"h1:1": said("r1", "r1", applied=120), "h2:1": said("r2", "r1", applied=60), "h3:1": None}
    rows = replicas_view(answers, MEMBERS, newest_before=100)["rows"]
    assert [row["behind"] for row in rows] == [0, 40, None]


def test_over_an_etcd_one_replica_is_enough() -> None:
    answers = {"h1:1": said("r1", "r1"), "h2:1": None, "h3:1": None}
    found = replicas_view(answers, MEMBERS, newest_before=0, external=True)
    assert (found["leader"], found["needed"], found["external"]) == ("r1", 1, True)


def test_one_more_loss_stops_writes_when_two_of_three_answer() -> None:
    for silent, spare in (((), 1), (("h3:1",), 0), (("h2:1", "h3:1"), -1)):
        answers = {f"h{n}:1": None if f"h{n}:1" in silent else said(f"r{n}", "r1") for n in (1, 2, 3)}
        found = replicas_view(answers, MEMBERS, newest_before=0)
        assert (found["answering"], found["voters"], found["spare"]) == (3 - len(silent), 3, spare)


def test_over_an_etcd_the_members_of_that_count_as_well() -> None:
    answer = said("r1", "r1")
    for reachable in (True, True, False):
        answer.store_members.add(reachable=reachable)
    answers = {"h1:1": answer, "h2:1": said("r2", "r1"), "h3:1": said("r3", "r1")}
    assert replicas_view(answers, MEMBERS, newest_before=0, external=True)["spare"] == 0


class Cluster(ReplicaMonitor):
    """Replicas with scripted answers."""

    def __init__(self, clock: ManualClock, explain: Explain | None = None) -> None:
        self.answers: dict[str, StatusResponse | StatusError] = {}
        self.history = ConsoleHistory()
        super().__init__(["h1:1", "h2:1", "h3:1"], None, self.history, clock, explain)

    async def _ask(self, endpoint: str) -> StatusResponse | StatusError:
        return self.answers.get(endpoint, StatusError(Code.UNAVAILABLE, f"{endpoint} is away"))


async def test_since_when_a_replica_is_silent_is_unknown_if_it_never_answered() -> None:
    clock = ManualClock()
    cluster = Cluster(clock)
    cluster.answers = {"h1:1": said("r1", "r1"), "h2:1": said("r2", "r1")}
    await cluster._look()
    heard_ms = clock.wall_ms()
    clock.advance(10)
    del cluster.answers["h2:1"]
    await cluster._look()
    assert [answer.heard_ms for answer in cluster.latest] == [None, heard_ms, None]


async def test_access_denied_a_wrong_certificate_and_an_unreachable_cluster_are_told_apart() -> None:
    found = [("certificate", "h1:1 speaks TLS"), ("unreachable", "nothing listens at h1:1")]

    async def explain() -> tuple[str, str]:
        return found.pop(0)

    cluster = Cluster(ManualClock(), explain)
    for kind, says in found:
        await cluster._look()
        assert cluster.view["trouble"] == {"kind": kind, "says": says}
    cluster.answers = {"h2:1": StatusError(Code.PERMISSION_DENIED, "node-1 may not call it")}
    await cluster._look()
    assert cluster.view["trouble"] == {"kind": "refused", "says": "node-1 may not call it"}
    cluster.answers = {"h2:1": said("r2", "r1")}
    await cluster._look()
    assert cluster.view["trouble"] is None


def test_learners_do_not_count_for_the_majority_and_unknown_members_go_by_their_address() -> None:
    learners = [MemberStatus(name=f"r{n}", client_endpoint=f"h{n}:1", learner=True) for n in (4, 5)]
    assert replicas_view({}, [*MEMBERS, *learners], newest_before=0)["needed"] == 2
    found = replicas_view({"h1:1": None, "h2:1": None, "h3:1": None}, [], newest_before=0)
    assert ([row["name"] for row in found["rows"]], found["needed"]) == (["h1:1", "h2:1", "h3:1"], 2)


async def test_a_stopped_process_neither_answers_nor_leads_before_the_next_look() -> None:
    """Regression: the page showed a replica as the leader, and as stopped."""
    cluster = Cluster(ManualClock())
    cluster.answers = {f"h{n}:1": said(f"r{n}", "r1") for n in (1, 2, 3)}
    for answer in cluster.answers.values():
        answer.members.extend(MEMBERS)
    await cluster._look()
    cluster.exclude({"r1"})
    assert (cluster.view["leader"], cluster.view["answering"], cluster.view["rows"][0]["role"]) == (None, 2, "")
    assert [answer.status is None for answer in cluster.latest] == [True, False, False]
    cluster.exclude(set())
    assert cluster.view["leader"] == "r1"


def test_the_data_at_risk_and_the_last_failover_are_the_leaders_figures() -> None:
    answers = {f"h{n}:1": said(f"r{n}", "r2") for n in (1, 2, 3)}
    found = replicas_view(answers, MEMBERS, newest_before=0)
    assert (found["data_at_risk"], found["failover"]) == (None, None)
    for n, answer in enumerate(answers.values(), start=1):
        answer.data_at_risk.survives = "machines"
        answer.data_at_risk.objects_seconds = 20 * n
        answer.last_failover.pause_seconds = n
        answer.last_failover.ended_ms = 5_000
    found = replicas_view(answers, MEMBERS, newest_before=0)
    assert found["data_at_risk"] == "losing all machines now would lose the last 40 s of changes to objects"
    assert found["failover"] == {"pause_s": 2, "ended_ms": 5_000}
