"""One container in virtual time: restarts, back-off, and containers that cannot start yet."""

from __future__ import annotations

import itertools

import pytest
from prometheus_client import REGISTRY

from node.runtime.base import ContainerConfig, ImageError
from tests.unit.node.pod_bench import Bench, exits
from tests.unit.node.support import make_pod


async def test_a_crashing_container_is_restarted_with_growing_pauses(bench: Bench) -> None:
    bench.runtime.exit_of = lambda _n, _a: 1
    worker = await bench.begin(make_pod("a"))
    await bench.clock.run_for(20)
    times = [at for _, _, at in bench.runtime.started]
    assert [round(b - a) for a, b in itertools.pairwise(times)] == [0, 1, 2, 4, 8]
    status = worker.status()
    assert status.phase == "Running"
    container = status.containerStatuses[0]
    assert container.state.waiting.reason == "CrashLoopBackOff"
    assert container.restartCount == 5
    assert container.lastState.terminated.exitCode == 1
    assert bench.events.of("BackOff")
    # The agent keeps two runs, so that the logs of the previous run are available.
    assert len(bench.runtime.list_containers()) == 2


@pytest.mark.parametrize(
    ("policy", "codes", "phase", "runs"),
    [
        ("Never", (0,), "Succeeded", 1),
        ("Never", (1,), "Failed", 1),
        ("OnFailure", (1, 0), "Succeeded", 2),
        ("Always", (0,), "Running", 2),
    ],
)
async def test_the_restart_policy_decides_the_phase(
    bench: Bench, policy: str, codes: tuple[int, ...], phase: str, runs: int
) -> None:
    bench.runtime.exit_of = exits(*codes)
    worker = await bench.begin(make_pod("a", restart_policy=policy))
    await bench.clock.run_for(5)
    assert (worker.status().phase, len(bench.runtime.started)) == (phase, runs)


async def test_an_image_that_cannot_be_had_waits_and_is_tried_again(bench: Bench) -> None:
    worker = await bench.begin(make_pod("a", image="nginx"))
    await bench.clock.run_for(20)
    waiting = worker.status().containerStatuses[0].state.waiting
    assert (waiting.reason, worker.status().phase) == ("ErrImageNeverPull", "Pending")
    assert len(bench.events.of("Failed")) == 1
    worker.stop(5)
    await bench.clock.run_for(1)
    assert worker.observed.stopped


async def test_a_pull_that_fails_is_told_in_the_words_of_the_kubelet(bench: Bench) -> None:
    back_off = 'Back-off pulling image "nginx": ErrImagePull: no such host'
    errors = [ImageError("ErrImagePull", "no such host"), ImageError("ImagePullBackOff", back_off)]

    def check(_image: str) -> None:
        if errors:
            raise errors.pop(0)

    bench.runtime.check_image = check  # type: ignore[method-assign]
    worker = await bench.begin(make_pod("a", image="nginx"))
    await bench.clock.run_for(6)
    waiting = worker.status().containerStatuses[0].state.waiting
    assert (waiting.reason, waiting.message) == ("ImagePullBackOff", back_off)
    assert bench.events.of("Failed") == [
        'Failed to pull image "nginx": no such host', "Error: ErrImagePull", "Error: ImagePullBackOff"
    ]  # fmt: skip
    await bench.clock.run_for(5)
    assert worker.status().phase == "Running"


async def test_the_time_of_pulls_does_not_count_as_the_pods_start(bench: Bench) -> None:
    create = bench.runtime.create_container

    async def pull(uid: str, config: ContainerConfig) -> str:
        config.tell("Normal", "Pulling", "")
        await bench.clock.sleep(60)
        config.tell("Normal", "Pulled", "")
        return await create(uid, config)

    bench.runtime.create_container = pull  # type: ignore[method-assign]
    pod = make_pod("a")
    pod.metadata.creationTimestamp.seconds = bench.clock.wall_ms() // 1000
    before = REGISTRY.get_sample_value("kubelet_pod_start_sli_duration_seconds_sum") or 0.0
    worker = await bench.begin(pod)
    await bench.clock.run_for(70)
    assert worker.status().phase == "Running"
    assert (REGISTRY.get_sample_value("kubelet_pod_start_sli_duration_seconds_sum") or 0.0) - before < 5


@pytest.mark.parametrize("policy", ["Always", "Never"])
async def test_a_new_image_is_run_in_place_of_the_old_one(bench: Bench, policy: str) -> None:
    """Regression: the status showed the new image, and the old one ran on."""
    bench.runtime.check_image = lambda _image: None  # type: ignore[method-assign]
    pod = make_pod("a", image="web:1", restart_policy=policy)
    worker = await bench.begin(pod)
    assert worker.status().containerStatuses[0].image == "web:1"
    changed = make_pod("a", image="web:2", restart_policy=policy)
    changed.metadata.generation = 2
    worker.update(changed)
    await bench.clock.run_for(0.5)
    assert worker.status().containerStatuses[0].image == "web:1"
    assert worker.status().containerStatuses[0].ready
    await bench.clock.run_for(1)
    status = worker.status()
    container = status.containerStatuses[0]
    assert (container.image, container.restartCount, status.observedGeneration) == ("web:2", 1, 2)
    assert (status.phase, container.lastState.terminated.exitCode) == ("Running", 143)
    assert bench.runtime.stopped == [("main-0", 5)]
    worker.update(changed)
    await bench.clock.run_for(60)
    assert len(bench.runtime.started) == 2


async def test_a_new_image_ends_the_pause_after_crashes(bench: Bench) -> None:
    bench.runtime.check_image = lambda _image: None  # type: ignore[method-assign]
    bench.runtime.exit_of = lambda _name, attempt: 1 if attempt < 9 else None
    worker = await bench.begin(make_pod("a", image="broken:1"))
    await bench.clock.run_for(140)
    assert len(bench.runtime.started) == 9
    worker.update(make_pod("a", image="mended:1"))
    await bench.clock.run_for(1)
    assert worker.status().containerStatuses[0].state.HasField("running")


async def test_a_new_image_that_crashes_too_starts_with_short_pauses(bench: Bench) -> None:
    bench.runtime.check_image = lambda _image: None  # type: ignore[method-assign]
    bench.runtime.exit_of = lambda _name, attempt: 1 if attempt < 11 else None
    worker = await bench.begin(make_pod("a", image="broken:1"))
    await bench.clock.run_for(140)
    worker.update(make_pod("a", image="broken:2"))
    await bench.clock.run_for(5)
    assert worker.status().containerStatuses[0].state.HasField("running")


async def test_an_image_that_cannot_be_had_can_be_corrected(bench: Bench) -> None:
    worker = await bench.begin(make_pod("a", image="nginx"))
    worker.update(make_pod("a"))
    await bench.clock.run_for(6)
    assert worker.status().phase == "Running"
