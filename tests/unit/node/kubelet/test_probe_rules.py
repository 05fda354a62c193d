"""The kubelet's rules for probes, as a pod sees them."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Container, Probe
from node.kubelet.probes import ProbeResult, ProbeTarget, RealProber
from node.runtime.base import ExecResult, ExecTimeoutError
from tests.unit.node.pod_bench import ready
from tests.unit.node.support import make_pod


def script(bench, answer, takes_s=0):
    """Let ``answer(seconds since now, probe)`` decide the probes. Return the times at which they begin."""
    began_s, asked = bench.clock.monotonic(), []

    async def check(probe, _target):
        asked.append(round(bench.clock.monotonic() - began_s, 1))
        found = answer(asked[-1], probe)
        if takes_s:
            await bench.clock.sleep(takes_s)
        return found if isinstance(found, ProbeResult) else ProbeResult(found, "scripted")

    bench.prober.check = check
    return asked


def pod_with(restart_policy="Always", **probes):
    pod = make_pod(restart_policy=restart_policy)
    pod.spec.containers[0].MergeFrom(Container(**probes))
    return pod


def messages(bench):
    return " | ".join(map(str, bench.events.said))


async def test_the_successes_of_a_threshold_are_a_period_apart(bench):
    """Regression: they were 100 ms apart, so a release that was healthy for a moment became ready."""
    asked = script(bench, lambda at_s, _: at_s < 5 or at_s >= 15)
    worker = await bench.begin(pod_with(readinessProbe=Probe(successThreshold=3, periodSeconds=10)))
    await bench.clock.run_for(39)
    assert (asked, ready(worker)) == ([0, 10, 20, 30], False)
    await bench.clock.run_for(2)
    assert ready(worker)


async def test_a_container_that_has_become_unready_is_probed_once_in_each_period(bench):
    asked = script(bench, lambda at_s, _: at_s < 5)
    await bench.begin(pod_with(readinessProbe=Probe(failureThreshold=1, periodSeconds=10)))
    await bench.clock.run_for(35)
    assert asked == [0, 10, 20, 30]


async def test_the_period_runs_from_start_to_start(bench):
    asked = script(bench, lambda *_: True, takes_s=4)
    await bench.begin(pod_with(livenessProbe=Probe(periodSeconds=5)))
    await bench.clock.run_for(16)
    assert asked == [0, 5, 10, 15]


@pytest.mark.parametrize(("takes_s", "times"), [(1, [0, 30]), (5, [0, 30, 35])])
async def test_a_probe_is_repeated_if_it_has_failed_during_a_pause_of_the_agent(bench, takes_s, times):
    asked = script(bench, lambda at_s, _: at_s != 30, takes_s=takes_s)
    await bench.begin(pod_with(livenessProbe=Probe(periodSeconds=30)))
    await bench.clock.run_for(50)
    assert asked == times


async def test_the_initial_delay_counts_from_the_start_of_the_container(bench):
    asked = script(bench, lambda *_: True)
    await bench.begin(
        pod_with(startupProbe=Probe(initialDelaySeconds=20), readinessProbe=Probe(initialDelaySeconds=25))
    )
    await bench.clock.run_for(30)
    assert asked == [20, 25]


async def test_a_startup_probe_fails_after_its_threshold_of_periods(bench):
    script(bench, lambda *_: False)
    await bench.begin(pod_with("Never", startupProbe=Probe(periodSeconds=10, failureThreshold=3)))
    await bench.clock.run_for(29.5)
    assert "failed startup probe" not in messages(bench)
    await bench.clock.run_for(1)
    assert "Container main failed startup probe" in messages(bench)
    assert "will be restarted" not in messages(bench)


async def test_a_probe_that_cannot_be_run_restarts_nothing(bench):
    asked = script(bench, lambda *_: ProbeResult(False, "no such port", is_unknown=True))
    worker = await bench.begin(pod_with(livenessProbe=Probe(periodSeconds=10, failureThreshold=1)))
    await bench.clock.run_for(15)
    assert (asked, worker.status().containerStatuses[0].restartCount) == ([0] * 3 + [10] * 3, 0)
    assert "Liveness probe errored and resulted in unknown state: no such port" in messages(bench)


async def test_on_failure_restarts_an_unhealthy_container_that_ends_with_exit_code_0(bench):
    script(bench, lambda *_: False)
    stop = bench.runtime.stop_container

    async def stop_cleanly(container_id, grace_s):
        bench.runtime.end(container_id, 0)
        await stop(container_id, grace_s)

    bench.runtime.stop_container = stop_cleanly
    worker = await bench.begin(pod_with("OnFailure", livenessProbe=Probe(periodSeconds=5, failureThreshold=1)))
    for _ in range(20):
        await bench.clock.run_for(1)
        assert worker.status().phase == "Running"
    status = worker.status().containerStatuses[0]
    assert (status.restartCount >= 2, status.lastState.terminated.exitCode) == (True, 0)


async def test_only_the_readiness_probe_goes_on_while_a_pod_terminates(bench):
    kinds = []
    script(bench, lambda at_s, probe: kinds.append((at_s, probe.timeoutSeconds)) or at_s < 5)
    readiness, liveness = (Probe(periodSeconds=2, failureThreshold=1, timeoutSeconds=mark) for mark in (1, 2))
    pod = pod_with(readinessProbe=readiness, livenessProbe=liveness)
    pod.spec.containers[0].lifecycle.preStop.sleep.seconds = 20
    worker = await bench.begin(pod)
    await bench.clock.run_for(1)
    worker.stop(30)
    await bench.clock.run_for(2)
    assert worker.status().containerStatuses[0].ready
    await bench.clock.run_for(5)
    assert not worker.status().containerStatuses[0].ready
    assert {mark for at_s, mark in kinds if at_s > 0} == {1}


async def test_the_previous_log_of_a_container_in_back_off_is_that_of_the_run_that_has_just_ended(bench):
    bench.runtime.exit_of = lambda *_: 1
    worker = await bench.begin(make_pod())
    await bench.clock.run_for(5)
    status = worker.status().containerStatuses[0]
    assert status.state.waiting.reason == "CrashLoopBackOff"
    assert status.lastState.terminated.containerID.endswith(worker.container_id("main", previous=True))


async def test_a_command_gets_literal_variables_and_fails_when_it_times_out():
    class EchoingRuntime:
        async def exec_sync(self, _id, argv, _timeout_s):
            if argv == ["slow"]:
                raise ExecTimeoutError("ExecTimeout", "too slow")
            return ExecResult(0, " ".join(argv))

    prober, probe = RealProber(EchoingRuntime()), Probe()
    target = ProbeTarget("127.0.0.1", Container(env=[{"name": "PORT", "value": "80"}]), "c")
    probe.handler.exec.command[:] = ["$(PORT)", "$$(PORT)", "$(date)"]
    assert (await prober.check(probe, target)).message == "80 $(PORT) $(date)"
    probe.handler.exec.command[:] = ["slow"]
    assert await prober.check(probe, target) == ProbeResult(False, "command timed out: too slow")


async def test_requests_have_the_headers_and_verdicts_of_a_kubelet():
    heads, status = [], "200 OK"

    async def answer(reader, writer):
        heads.append(sorted((await reader.readuntil(b"\r\n\r\n")).decode().lower().split("\r\n")[1:-2]))
        writer.write(f"HTTP/1.1 {status}\r\nSet-Cookie: a=b\r\nContent-Length: 2\r\n\r\nhi".encode())
        writer.close()

    prober, probe, target = RealProber(None), Probe(timeoutSeconds=60), ProbeTarget("127.0.0.1", Container(), "c")
    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        action = probe.handler.httpGet
        action.port.intVal = server.sockets[0].getsockname()[1]
        assert await prober.check(probe, target) == ProbeResult(True)
        for name, value in (("accept", ""), ("user-agent", "mine"), ("Host", "web"), ("X-A", "1"), ("x-a", "2")):
            action.httpHeaders.add(name=name, value=value)
        status = "300 Multiple Choices"
        assert (await prober.check(probe, target)).warning.startswith("Probe terminated redirects")
        status = "500 Broken"
        assert (await prober.get(action, target, 60)).ok, "a hook needs only an answer"
    await prober.close()
    assert [one.partition("/")[0] for one in heads[0] if not one.startswith("host")] == [
        "accept: *", "connection: close", "user-agent: kube-probe",
    ]  # fmt: skip
    assert heads[1] == ["connection: close", "host: web", "user-agent: mine", "x-a: 1", "x-a: 2"]


@pytest.mark.parametrize(
    ("path", "sent"),
    [
        ("/?check=a%2Fb&sum=1+%2B%3d|", "/?check=a%2Fb&sum=1+%2B%3d|"),
        ("/a%2fb/../%41//c#part", "/a%2fb/../%41//c"),
        ("health é?q=a b", "/health%20%C3%A9?q=a%20b"),
        ("/100%?a", "/100%25%3Fa"),
        ("", "/"),
    ],
)
async def test_probes_and_hooks_send_their_path_and_follow_redirects_as_written(path, sent):
    """Regression: /?check=a%2Fb arrived as /?check=a/b."""
    seen = []

    async def serve(reader, writer):
        seen.append((await reader.readuntil(b"\r\n\r\n")).split()[1].decode())
        writer.write(
            b"HTTP/1.0 302 Found\r\nLocation: /next?a=%2F\r\n\r\n" if len(seen) % 2 else b"HTTP/1.0 200 OK\r\n\r\n"
        )
        writer.close()

    prober, target = RealProber(None), ProbeTarget("127.0.0.1", Container(), "")
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        action = {"path": path, "port": {"intVal": server.sockets[0].getsockname()[1]}}
        probe = Probe(handler={"httpGet": action}, timeoutSeconds=60)
        results = [await prober.check(probe, target), await prober.get(probe.handler.httpGet, target, 60)]
    await prober.close()
    assert (seen, [one.ok for one in results]) == ([sent, "/next?a=%2F"] * 2, [True, True])
