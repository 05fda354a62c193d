"""A pod that lacks a ConfigMap waits for a change in the node's view."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from node.layout import Layout
from tests.unit.node.kubelet.pods_support import Machine
from tests.unit.node.support import NoSources, make_pod


@pytest.mark.parametrize("is_volume", [False, True], ids=["variable", "volume"])
async def test_a_pod_reads_a_missing_config_map_again_only_after_a_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_volume: bool
) -> None:
    answers, change = [None, ConfigMap()], asyncio.Event()

    async def config_map(*_: object) -> ConfigMap | None:
        return answers.pop(0)

    monkeypatch.setattr(NoSources, "config_map", config_map)
    (layout := Layout(tmp_path)).prepare()
    machine, pod = Machine(layout), make_pod("a")
    machine.pods._deps = replace(machine.pods._deps, next_change=lambda _pod: change)
    if is_volume:
        pod.spec.volumes.add(name="v").volumeSource.configMap.localObjectReference.name = "settings"
        pod.spec.containers[0].volumeMounts.add(name="v", mountPath="/settings")
    else:
        pod.spec.containers[0].envFrom.add().configMapRef.localObjectReference.name = "settings"
    await machine.assigned(pod)
    await machine.clock.run_for(60)
    assert (len(answers), machine.starts()) == (1, [])
    change.set()
    await machine.clock.run_for(1)
    assert len(machine.starts()) == 1
    await machine.pods.abandon()
