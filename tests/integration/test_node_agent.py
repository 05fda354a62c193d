"""The whole agent with real processes, and a replica that only serves sessions."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SystemRand
from controlplane.pb.k8s.core_v1_pb2 import ContainerStateWaiting
from controlplane.pb.quarterdeck.v1.api_pb2 import LogsRequest
from controlplane.pb.quarterdeck.v1.node_pb2 import Assignments, Hello, Welcome
from controlplane.pb.quarterdeck.v1.node_pb2_grpc import AgentStub
from node.agent import Agent
from node.config import AgentConfig
from node.link.session import AgentSession, SessionEndedError
from node.runtime.base import ContainerState
from tests.integration.node_agent_support import an_agent
from tests.ports import free_port
from tests.unit.node.runtime.process_support import alive
from tests.unit.node.support import FakeReplica, make_pod, python
from tests.waiting import eventually


@pytest.fixture(autouse=True)
def no_hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    """Wait longer than the usual second for the replica to receive the last messages. Agent and replica share one event
    loop here, which may stall."""
    monkeypatch.setattr("node.agent._STORE_MAX_S", 60.0)
    monkeypatch.setattr("node.agent.GOODBYE_MAX_S", 60.0)


@pytest.fixture
async def replica() -> AsyncIterator[FakeReplica]:
    fake = FakeReplica()
    await fake.start()
    yield fake
    await fake.stop()


def pids(agent: Agent, uid: str) -> list[int]:
    return [
        info.pid
        for info in agent.runtime.list_containers()
        if info.pod_uid == uid and info.state is ContainerState.RUNNING
    ]


async def test_an_assigned_pod_becomes_ready_with_an_address_of_its_own(tmp_path: Path, replica: FakeReplica) -> None:
    async with an_agent(tmp_path, replica):
        for name in ("a", "b"):
            replica.assign(make_pod(name))
        await eventually(lambda: replica.ready("uid-a") and replica.ready("uid-b"))
        ips = {replica.statuses[uid].status.podIP for uid in ("uid-a", "uid-b")}
        assert ips == {"127.130.1.2", "127.130.1.3"}
        hello = replica.hellos[0]
        assert hello.node_name == "node-1"
        assert hello.node.status.daemonEndpoints.kubeletEndpoint.Port > 0


async def test_a_stopped_agent_leaves_no_process_and_says_its_pods_failed(tmp_path: Path, replica: FakeReplica) -> None:
    async with an_agent(tmp_path, replica) as agent:
        replica.assign(make_pod("a"))
        await eventually(lambda: replica.ready("uid-a"))
        (pid,) = pids(agent, "uid-a")
    assert not alive(pid)
    assert replica.phase("uid-a") == "Failed"
    assert replica.statuses["uid-a"].status.reason == "Terminated"
    assert [goodbye.drained for goodbye in replica.goodbyes] == [True]
    assert list((tmp_path / "node-1" / "pods").iterdir()) == []


async def test_a_pod_of_a_file_runs_without_a_control_plane_until_its_agent_stops(
    tmp_path: Path, replica: FakeReplica
) -> None:
    await replica.stop()
    manifest = "{apiVersion: v1, kind: Pod, metadata: {name: a}, spec: {hostNetwork: true, containers: [%s]}}"
    (tmp_path / "a.yaml").write_text(manifest % "{name: main, image: host, command: [sleep, '300']}")
    async with an_agent(tmp_path, replica, manifests=tmp_path) as agent:
        await eventually(lambda: agent.pods.running_uids(), timeout_s=60)
        (pid,) = pids(agent, agent.pods.running_uids()[0])
        assert not agent.session.connected
    assert not alive(pid)


async def test_pods_that_are_left_running_end_with_the_machine(tmp_path: Path, replica: FakeReplica) -> None:
    async with an_agent(tmp_path, replica, leave_pods=True) as agent:
        replica.assign(make_pod("a"))
        await eventually(lambda: replica.ready("uid-a"))
        (pid,) = pids(agent, "uid-a")
        agent.shut_down()
        await eventually(lambda: not alive(pid), timeout_s=60)
    status = replica.statuses["uid-a"].status
    assert (status.phase, status.reason) == ("Failed", "Terminated")
    assert [c.reason for c in status.conditions if c.type == "DisruptionTarget"] == ["TerminationByKubelet"]


async def test_a_second_signal_spares_pods_that_are_left_running(tmp_path: Path, replica: FakeReplica) -> None:
    """Regression: the agent killed the pods, or reported them as failed."""
    async with an_agent(tmp_path, replica, leave_pods=True) as agent:
        replica.assign(make_pod("a"))
        await eventually(lambda: replica.ready("uid-a"))
        (pid,) = pids(agent, "uid-a")
        agent.stop()
        await asyncio.sleep(0)
        agent.stop()
    assert alive(pid)
    assert replica.phase("uid-a") == "Running"
    async with an_agent(tmp_path, replica) as agent:
        await eventually(lambda: pids(agent, "uid-a") == [pid])


async def test_sigterm_after_sigpwr_leaves_pods_their_grace(tmp_path: Path, replica: FakeReplica) -> None:
    """A machine that shuts down sends both signals. Regression: the second signal killed the pods at once."""
    code = "import signal, sys, time\nsignal.signal(signal.SIGTERM, lambda *_: (time.sleep(0.3), sys.exit(7)))\n"
    async with an_agent(tmp_path, replica, leave_pods=True, shutdown_grace_s=60) as agent:
        replica.assign(make_pod("a", *python(f"{code}print('up', flush=True)\ntime.sleep(300)"), grace_s=60))
        await eventually(lambda: b"up" in b"".join(i.log_path.read_bytes() for i in agent.runtime.list_containers()))
        agent.shut_down()  # the end of the block sends the second signal
    (container,) = replica.statuses["uid-a"].status.containerStatuses
    assert container.state.terminated.exitCode == 7


async def test_a_stopped_agent_gives_up_the_pods_that_a_controller_replaces(
    tmp_path: Path, replica: FakeReplica
) -> None:
    pod = make_pod("a")
    pod.metadata.ownerReferences.add(kind="ReplicaSet", name="rs", uid="uid-rs", apiVersion="apps/v1", controller=True)
    async with an_agent(tmp_path, replica):
        replica.assign(pod)
        await eventually(lambda: replica.ready("uid-a"))
        assert not replica.statuses["uid-a"].terminated
    assert replica.statuses["uid-a"].terminated


async def test_a_deleted_pod_is_stopped_with_grace_and_reported_terminated(
    tmp_path: Path, replica: FakeReplica
) -> None:
    async with an_agent(tmp_path, replica) as agent:
        stubborn = "import signal,time; signal.signal(15, signal.SIG_IGN); print('on', flush=True); time.sleep(300)"
        replica.assign(make_pod("a", *python(stubborn)))
        await eventually(lambda: replica.ready("uid-a"))
        (pid,) = pids(agent, "uid-a")
        await eventually(lambda: agent.runtime.list_containers()[0].log_path.read_text() == "on\n")
        replica.delete("uid-a", 1)
        await eventually(lambda: replica.statuses["uid-a"].terminated)
        assert not alive(pid)
        final = replica.statuses["uid-a"].status.containerStatuses[0].state.terminated
        assert (final.exitCode, final.signal) == (137, 9)
        assert not replica.ready("uid-a")
        replica.remove("uid-a")
        await eventually(lambda: not (tmp_path / "node-1" / "pods" / "uid-a").exists())


async def test_an_agent_restores_a_status_that_another_writer_has_changed(tmp_path: Path, replica: FakeReplica) -> None:
    async with an_agent(tmp_path, replica):
        replica.assign(make_pod("a"))
        await eventually(lambda: replica.ready("uid-a"))
        replica.statuses.clear()
        changed = make_pod("a")
        changed.status.conditions.add(type="Ready", status="False")
        replica.assign(changed)
        await eventually(lambda: replica.ready("uid-a"))


async def test_the_next_agent_adopts_running_pods(tmp_path: Path, replica: FakeReplica) -> None:
    async with an_agent(tmp_path, replica, leave_pods=True) as agent:
        replica.assign(make_pod("a"))
        await eventually(lambda: replica.ready("uid-a"))
        (pid,) = pids(agent, "uid-a")
        ip = replica.statuses["uid-a"].status.podIP
    assert alive(pid)
    assert [goodbye.drained for goodbye in replica.goodbyes] == [False]
    replica.statuses.clear()
    async with an_agent(tmp_path, replica) as agent:
        await eventually(lambda: replica.ready("uid-a"))
        assert pids(agent, "uid-a") == [pid]
        assert replica.hellos[-1].running_pod_uids == ["uid-a"]
        status = replica.statuses["uid-a"].status
        assert (status.podIP, status.containerStatuses[0].restartCount) == (ip, 0)
        os.kill(pid, signal.SIGKILL)
        await eventually(lambda: replica.statuses["uid-a"].status.containerStatuses[0].restartCount == 1)
        last = replica.statuses["uid-a"].status.containerStatuses[0].lastState.terminated
        assert (last.reason, last.exitCode) == ("Error", 137)


async def test_an_agent_that_is_told_twice_to_leave_its_pods_leaves_them(tmp_path: Path, replica: FakeReplica) -> None:
    """Regression: the pods were killed when the process that had given the order died and its successor repeated it."""
    async with an_agent(tmp_path, replica) as agent:
        replica.assign(make_pod("a"))
        await eventually(lambda: replica.ready("uid-a"))
        (pid,) = pids(agent, "uid-a")
        agent.stop(leave_pods=True)
        agent.stop(leave_pods=True)
    assert replica.phase("uid-a") == "Running"
    async with an_agent(tmp_path, replica) as agent:
        await eventually(lambda: agent.session.connected)
        assert pids(agent, "uid-a") == [pid]


async def test_an_agent_that_leaves_its_pods_says_so_to_a_replica_that_is_back_a_moment_later(
    tmp_path: Path, replica: FakeReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the agent left without a goodbye while its replica was unavailable, and its pods were given up after
    seconds."""
    monkeypatch.setattr("node.agent._REPLICA_BACK_S", 60.0)
    async with an_agent(tmp_path, replica, leave_pods=True) as agent:
        await eventually(lambda: agent.session.connected)
        await replica.stop()
        await eventually(lambda: not agent.session.connected)
        agent.stop()
        await replica.start(replica.endpoint)
    assert [goodbye.drained for goodbye in replica.goodbyes] == [False]


async def test_a_pod_that_is_not_assigned_any_more_is_stopped_after_a_reconnect(
    tmp_path: Path, replica: FakeReplica
) -> None:
    async with an_agent(tmp_path, replica, leave_pods=True) as agent:
        replica.assign(make_pod("a"))
        await eventually(lambda: replica.ready("uid-a"))
        (pid,) = pids(agent, "uid-a")
    replica.pods.clear()
    async with an_agent(tmp_path, replica):
        await eventually(lambda: not alive(pid))


async def test_pods_outlive_the_death_of_their_replica(tmp_path: Path) -> None:
    first, second = FakeReplica("r1"), FakeReplica("r2")
    await first.start()
    await second.start()
    async with an_agent(tmp_path, first, second) as agent:
        pod = make_pod("a")
        await eventually(lambda: agent.session.connected)
        for fake in (first, second):
            fake.assign(pod)
        holder, other = (first, second) if first.sessions else (second, first)
        await eventually(lambda: holder.ready("uid-a"))
        (pid,) = pids(agent, "uid-a")
        await holder.stop()
        await eventually(lambda: other.ready("uid-a"))
        assert pids(agent, "uid-a") == [pid]
        assert other.statuses["uid-a"].status.containerStatuses[0].restartCount == 0
        await other.stop()
        await eventually(lambda: not agent.session.connected)
        assert alive(pid)
    assert not alive(pid)


async def test_a_replica_that_stops_answering_is_left(tmp_path: Path) -> None:
    paused, healthy = FakeReplica("r1"), FakeReplica("r2")
    await paused.start()
    async with an_agent(tmp_path, paused) as agent:
        await eventually(lambda: agent.session.connected)
        await healthy.start()
        paused.endpoints = [healthy.endpoint]
        # The agent gets the list of replicas with its next welcome message.
        paused.answers_heartbeats = False
        await eventually(lambda: healthy.sessions == 1)
        await eventually(lambda: agent.session.replica == "r2")
    await paused.stop()
    await healthy.stop()


async def test_logs_are_served_with_tail_previous_and_follow(tmp_path: Path, replica: FakeReplica) -> None:
    async with an_agent(tmp_path, replica) as agent:
        await eventually(lambda: replica.hellos)
        code = (
            "import signal\nsignal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})\n"
            "for i in range(5): print('line', i, flush=True)\n"
            "signal.sigwait({signal.SIGUSR1})\nprint('end', flush=True)"
        )
        replica.assign(make_pod("a", *python(code), restart_policy="Never"))
        await eventually(lambda: replica.phase("uid-a") == "Running")
        port = replica.hellos[0].node.status.daemonEndpoints.kubeletEndpoint.Port
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            stub = AgentStub(channel)

            async def read(**fields: object) -> bytes:
                request = LogsRequest(namespace="default", pod="a", **fields)  # type: ignore[arg-type]
                return b"".join([chunk.data async for chunk in stub.Logs(request)])

            followed = b""
            async for chunk in stub.Logs(LogsRequest(namespace="default", pod="a", follow=True)):
                followed += chunk.data
                if followed.endswith(b"line 4\n"):
                    os.kill(*pids(agent, "uid-a"), signal.SIGUSR1)
            assert followed == b"line 0\nline 1\nline 2\nline 3\nline 4\nend\n"
            assert await read(tail_lines=2) == b"line 4\nend\n"
            with pytest.raises(grpc.aio.AioRpcError) as refused:
                await read(previous=True)
            assert refused.value.code() is grpc.StatusCode.INVALID_ARGUMENT
            with pytest.raises(grpc.aio.AioRpcError) as unknown:
                await read(container="other")
            assert "there are: main" in (unknown.value.details() or "")


async def test_the_tail_of_a_growing_log_has_no_more_lines_than_asked_for(tmp_path: Path, replica: FakeReplica) -> None:
    async with an_agent(tmp_path, replica):
        await eventually(lambda: replica.hellos)
        replica.assign(make_pod("a", *python("import os, time\nwhile os.write(1, b'line\\n'): time.sleep(0.0001)")))
        await eventually(lambda: replica.phase("uid-a") == "Running")
        port = replica.hellos[0].node.status.daemonEndpoints.kubeletEndpoint.Port
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:

            async def count(lines: int) -> int:
                request = LogsRequest(namespace="default", pod="a", tail_lines=lines)
                return sum([chunk.data.count(b"\n") async for chunk in AgentStub(channel).Logs(request)])

            while await count(2) < 2:
                pass  # the program has not written two lines yet
            assert {(await count(0), await count(2)) for _ in range(20)} == {(0, 2)}


async def test_an_image_that_is_not_host_is_refused_with_a_reason(tmp_path: Path, replica: FakeReplica) -> None:
    async with an_agent(tmp_path, replica):
        replica.assign(make_pod("a", image="nginx:1.27"))
        # The pod is ContainerCreating for a moment.
        await eventually(
            lambda: "uid-a" in replica.statuses and _waiting(replica, "uid-a").reason == "ErrImageNeverPull"
        )
        assert "use `image: host`" in _waiting(replica, "uid-a").message
        assert replica.phase("uid-a") == "Pending"


def _waiting(replica: FakeReplica, uid: str) -> ContainerStateWaiting:
    return replica.statuses[uid].status.containerStatuses[0].state.waiting


async def test_a_second_agent_on_the_same_state_directory_is_refused(tmp_path: Path, replica: FakeReplica) -> None:
    async with an_agent(tmp_path, replica) as agent:
        await eventually(lambda: agent.session.connected)
        config = AgentConfig(name="node-1", endpoints=(replica.endpoint,), state_dir=tmp_path / "node-1", proxy=False)
        with pytest.raises(ConfigError, match="another agent"):
            await Agent(config, clock=SystemClock(), rand=SystemRand()).run()


async def test_a_port_in_use_is_named(tmp_path: Path, replica: FakeReplica) -> None:
    config = AgentConfig(
        name="node-1", endpoints=(replica.endpoint,), state_dir=tmp_path / "n", listen=replica.endpoint, proxy=False
    )
    with pytest.raises(ConfigError, match=replica.endpoint):
        await Agent(config, clock=SystemClock(), rand=SystemRand()).run()


async def test_a_dead_endpoint_costs_no_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.link.session.CONNECT_MAX_S", 60.0)  # the machine may stall for the usual second
    gone = f"127.0.0.1:{free_port()}"
    session = AgentSession([gone], _Silent(), clock=SystemClock(), rand=SystemRand())
    with pytest.raises(SessionEndedError, match="refused"):
        await session._attempt(gone)


class _Silent:
    """A session handler that ignores all messages."""

    def hello(self) -> Hello:
        return Hello()

    def welcomed(self, welcome: Welcome) -> None: ...

    def assigned(self, assignments: Assignments) -> None: ...

    def pressures(self) -> list[str]:
        return []

    def not_ready(self) -> str:
        return ""

    def network_problem(self) -> str:
        return ""


async def test_an_agent_on_one_of_several_machines_says_what_its_pods_need_to_be_reached(
    tmp_path: Path, replica: FakeReplica, caplog: pytest.LogCaptureFixture
) -> None:
    """Regression: a Service reached only the pods of the client's machine, and there was no warning."""
    agent = Agent(
        AgentConfig(name="node-1", endpoints=(replica.endpoint,), state_dir=tmp_path, listen="10.9.9.9:0"),
        clock=SystemClock(), rand=SystemRand(),
    )  # fmt: skip
    for _ in range(2):
        agent.welcomed(Welcome(pod_cidr="127.128.1.0/24"))
    assert caplog.text.count("event=pods-on-loopback") == 1
    assert "--pod-routes" in caplog.text


def test_a_node_is_not_ready_from_the_moment_that_its_pods_are_to_end(tmp_path: Path) -> None:
    """Regression: pods were assigned to machines that were shutting down."""

    def agent(*, leave_pods: bool = False) -> Agent:
        config = AgentConfig(name="node-1", endpoints=("127.0.0.1:1",), state_dir=tmp_path, leave_pods=leave_pods)
        return Agent(config, clock=SystemClock(), rand=SystemRand())

    async def say() -> list[str]:
        stopped, replaced, off = agent(), agent(leave_pods=True), agent(leave_pods=True)
        said = [stopped.not_ready()]
        stopped.stop()
        replaced.stop()
        off.shut_down()
        return said + [one.hello().not_ready for one in (stopped, replaced, off)]

    assert asyncio.run(say()) == ["", "node is shutting down", "", "node is shutting down"]
