"""Environment, variable expansion and user of containers."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import Any

import pytest

from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, PodSecurityContext, Secret, SecurityContext
from node.kubelet.container_config import user_of
from node.rules.environment import ContainerConfigError, LocalPodInfo, build_env, config_maps_of, expand, secrets_of
from tests.unit.node.support import make_pod

FACTS = LocalPodInfo("node-1", "127.0.0.1", "127.130.1.2", Path("/v"), "/bin")


def test_a_process_is_told_who_it_is_and_nothing_of_the_agent() -> None:
    pod = make_pod("a")
    env = build_env(pod, pod.spec.containers[0], FACTS, {})
    assert env == {
        "PATH": "/bin",
        "POD_NAME": "a",
        "POD_NAMESPACE": "default",
        "POD_UID": "uid-a",
        "POD_IP": "127.130.1.2",
        "NODE_NAME": "node-1",
        "HOSTNAME": "a",
        "QD_VOLUMES": "/v",
    }


def test_values_come_from_fields_config_maps_and_earlier_variables() -> None:
    pod = make_pod("a")
    pod.metadata.labels["app"] = "web"
    pod.spec.containers[0].resources.limits["cpu"].string = "1500m"
    container = pod.spec.containers[0]
    container.envFrom.add(prefix="P_").configMapRef.localObjectReference.name = "all"
    container.env.add(name="LABEL").valueFrom.fieldRef.fieldPath = "metadata.labels['app']"
    container.env.add(name="CPU").valueFrom.resourceFieldRef.resource = "limits.cpu"
    one = container.env.add(name="ONE").valueFrom.configMapKeyRef
    one.localObjectReference.name, one.key = "some", "k"
    container.env.add(name="URL", value="http://$(POD_IP)/$(LABEL)$$(X)/$(MISSING)")
    assert config_maps_of(container) == {"all", "some"}
    maps = {"all": ConfigMap(data={"x": "1"}), "some": ConfigMap(data={"k": "v"})}
    env = build_env(pod, container, FACTS, maps)
    assert (env["P_x"], env["LABEL"], env["CPU"], env["ONE"]) == ("1", "web", "2", "v")
    assert env["URL"] == "http://127.130.1.2/web$(X)/$(MISSING)"


def test_a_missing_config_map_is_an_error_that_names_it_unless_optional() -> None:
    pod = make_pod("a")
    container = pod.spec.containers[0]
    source = container.envFrom.add().configMapRef
    source.localObjectReference.name = "gone"
    with pytest.raises(ContainerConfigError, match='configmap "gone" not found'):
        build_env(pod, container, FACTS, {"gone": None})
    source.optional = True
    assert "POD_NAME" in build_env(pod, container, FACTS, {"gone": None})


def test_a_secret_is_as_good_as_a_config_map() -> None:
    pod = make_pod("a")
    container = pod.spec.containers[0]
    container.envFrom.add(prefix="P_").secretRef.localObjectReference.name = "all"
    one = container.env.add(name="ONE").valueFrom.secretKeyRef
    one.localObjectReference.name, one.key = "some", "k"
    assert secrets_of(container) == {"all", "some"}
    secrets = {"all": Secret(data={"x": b"1"}), "some": Secret(data={"k": b"\xff"})}
    env = build_env(pod, container, FACTS, {}, secrets)
    assert (env["P_x"], env["ONE"].encode(errors="surrogateescape")) == ("1", b"\xff")
    with pytest.raises(ContainerConfigError, match='secret "all" not found'):
        build_env(pod, container, FACTS, {"all": ConfigMap()}, {"all": None})
    with pytest.raises(ContainerConfigError, match="couldn't find key k in Secret default/some"):
        build_env(pod, container, FACTS, {}, {**secrets, "some": Secret()})
    container.envFrom[0].secretRef.optional = one.optional = True
    assert "ONE" not in build_env(pod, container, FACTS, {}, {"all": None, "some": None})


@pytest.mark.parametrize(
    ("text", "value"), [("$(A)", "1"), ("$$(A)", "$(A)"), ("$(B)", "$(B)"), ("$", "$"), ("$$", "$")]
)
def test_expansion(text: str, value: str) -> None:
    assert expand(text, {"A": "1"}) == value


def test_who_has_no_limit_may_use_what_the_node_offers() -> None:
    """Regression: `limits.cpu` was 0 without a limit, and programs that derive their number of workers from it started
    none."""
    pod = make_pod("a")
    container = pod.spec.containers[0]
    for name, resource in (("CPU", "limits.cpu"), ("MEMORY", "limits.memory"), ("ASKED", "requests.cpu")):
        container.env.add(name=name).valueFrom.resourceFieldRef.resource = resource
    facts = dataclasses.replace(FACTS, allocatable={"cpu": "3500m", "memory": "2Ki"})
    env = build_env(pod, container, facts, {})
    assert (env["CPU"], env["MEMORY"], env["ASKED"]) == ("4", "2048", "0")


@pytest.mark.parametrize(
    ("of_pod", "own", "agent", "run_as"),
    [
        ({}, {}, 0, ()),
        ({"runAsUser": 7}, {}, 0, (7, 0)),
        (
            {"runAsUser": 7, "runAsGroup": 8, "fsGroup": 9, "supplementalGroups": [10]},
            {"runAsUser": 6},
            0,
            (6, 8, 10, 9),
        ),
        ({"runAsUser": 7, "runAsNonRoot": True}, {}, 0, (7, 0)),
        ({"runAsUser": 7, "runAsNonRoot": True}, {}, 7, ()),
        ({"runAsNonRoot": True}, {}, 7, ()),
        ({"runAsNonRoot": True}, {}, 0, "container has runAsNonRoot and image will run as root"),
        ({"runAsNonRoot": True}, {"runAsUser": 0}, 7, "container's runAsUser breaks non-root policy"),
        ({}, {"runAsUser": 8}, 7, "only an agent that runs as root"),
    ],
)
def test_a_container_runs_as_the_user_it_asks_for_or_not_at_all(
    of_pod: dict[str, Any], own: dict[str, Any], agent: int, run_as: tuple[int, ...] | str
) -> None:
    """Regression: runAsNonRoot and runAsUser had no effect, and the container ran as root."""
    pod = make_pod("a")
    pod.spec.securityContext.MergeFrom(PodSecurityContext(**of_pod))
    pod.spec.containers[0].securityContext.MergeFrom(SecurityContext(**own))
    if isinstance(run_as, str):
        with pytest.raises(ContainerConfigError, match=run_as):
            user_of(pod, pod.spec.containers[0], agent, agent)
    else:
        assert user_of(pod, pod.spec.containers[0], agent, agent) == run_as
