"""Rules of pods that the differential test cannot see: callers, stored pods of earlier releases, and large inputs."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.access.node_access import names_in
from controlplane.api.codec import as_answered, from_dict
from controlplane.api.registry import kind_of
from controlplane.api.rules.core.pod_defaults import unmerge_label_keys
from controlplane.api.stored import storage
from controlplane.kube.errors import InvalidError
from controlplane.pb.k8s.core_v1_pb2 import Pod
from tests.unit.api.support import Cluster, pod, within


def manifest(container: dict[str, Any] | None = None, **spec: Any) -> Pod:
    containers = [{"name": "main", "image": "host", **(container or {})}]
    metadata = {"name": "a", "namespace": "default", "labels": {"track": "stable"}}
    return from_dict(
        {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": containers, **spec}}
    )


async def refused_fields(write: Any) -> set[str]:
    with pytest.raises(InvalidError) as caught:
        await write
    return {cause.field for cause in caught.value.causes}


async def test_a_network_volume_is_stored_and_does_not_become_an_empty_directory(cluster: Cluster) -> None:
    volume = {"name": "data", "nfs": {"server": "nfs.example.com", "path": "/exports"}}
    await cluster.create(manifest(volumes=[volume]))
    assert as_answered(await cluster.get("pods", "a"))["spec"]["volumes"][0] == volume


def test_the_credentials_of_volumes_count_as_secrets_of_the_pod() -> None:
    """A kubelet may read only the Secrets that its pods refer to, and needs these to mount the volumes."""
    sources = {
        "iscsi": {"secretRef": {"name": "chap"}},
        "csi": {"nodePublishSecretRef": {"name": "driver"}},
        "azureFile": {"secretName": "share"},
        "secret": {"secretName": "plain"},
    }
    made = manifest(volumes=[{"name": sort.lower(), sort: source} for sort, source in sources.items()])
    assert set(names_in(made, "secrets")) - {""} == {"chap", "driver", "share", "plain"}


async def test_an_owner_reference_disables_no_rule(cluster: Cluster) -> None:
    made = manifest(hostname="Not_A_Label", securityContext={"runAsUser": -1})
    made.metadata.ownerReferences.add(apiVersion="apps/v1", kind="ReplicaSet", name="r", uid="1", controller=True)
    assert await refused_fields(cluster.create(made)) == {"spec.hostname", "spec.securityContext.runAsUser"}


async def test_a_patch_may_not_set_the_node(cluster: Cluster) -> None:
    await cluster.create(pod("a"))
    assert await refused_fields(cluster.patch("pods", "a", {"spec": {"nodeName": "n1"}})) == {"spec"}


async def test_the_nodes_of_a_pod_can_be_narrowed_only_while_it_is_gated(cluster: Cluster) -> None:
    await cluster.create(manifest(schedulingGates=[{"name": "quota"}], nodeSelector={"disk": "ssd"}))
    changed = {"spec": {"nodeSelector": {"disk": "hdd"}}}
    assert await refused_fields(cluster.patch("pods", "a", changed)) == {"spec.nodeSelector"}
    await cluster.patch("pods", "a", {"spec": {"nodeSelector": {"zone": "a"}, "schedulingGates": None}})
    assert await refused_fields(cluster.patch("pods", "a", {"spec": {"nodeSelector": {"rack": "1"}}})) == {"spec"}


async def test_new_defaults_and_rules_leave_a_pod_of_an_earlier_release_as_it_is(cluster: Cluster) -> None:
    stored = await cluster.create(manifest(volumes=[{"name": "scratch"}]))
    main = stored.spec.containers[0]
    main.resources.requests["cpu"].string = "100u"  # now rounded up
    stored.spec.volumes[0].volumeSource.emptyDir.mode = 0o700  # now dropped
    stored.spec.serviceAccount = "outdated"  # now equal to serviceAccountName
    main.terminationMessagePolicy = "Sometimes"  # now refused
    kind = kind_of(stored)
    await cluster.put_raw(storage.storage_key(kind, "default", "a"), storage.encode(kind, stored)[0])
    labelled = await cluster.patch("pods", "a", {"metadata": {"labels": {"new": "label"}}})
    assert (labelled.spec, labelled.metadata.generation) == (stored.spec, 1)
    labelled.spec.containers[0].image = main.image = "other"
    assert (await cluster.update(labelled)).spec == stored.spec


@pytest.mark.parametrize(
    ("container", "exit_code", "may_restart"),
    [
        ({}, 1, False),
        ({"restartPolicy": "OnFailure"}, 1, True),
        ({"restartPolicy": "OnFailure"}, 0, False),
        *(
            (
                {"restartPolicy": "Never", "restartPolicyRules": [{"action": "Restart", "exitCodes": codes}]},
                42,
                may_restart,
            )
            for codes, may_restart in (
                ({"operator": "In", "values": [42]}, True),
                ({"operator": "NotIn", "values": [42]}, False),
            )
        ),
    ],
)
async def test_an_ended_container_runs_again_only_if_its_policy_allows_it(
    cluster: Cluster, container: dict[str, Any], exit_code: int, may_restart: bool
) -> None:
    stored = await cluster.create(manifest(container, restartPolicy="Never"))
    stored.status.containerStatuses.add(name="main").state.terminated.exitCode = exit_code
    stored = await cluster.update_status(stored)
    stored.status.containerStatuses[0].state.Clear()
    stored.status.containerStatuses[0].state.running.SetInParent()
    if may_restart:
        assert (await cluster.update_status(stored)).status.containerStatuses[0].state.HasField("running")
    else:
        assert await refused_fields(cluster.update_status(stored)) == {"status.containerStatuses[0].state"}


async def test_pod_level_limits_default_to_the_total_of_the_containers(cluster: Cluster) -> None:
    limited = {"resources": {"limits": {"cpu": "500m", "memory": "1Gi"}}}
    stored = await cluster.create(manifest(limited, resources={"requests": {"cpu": "2"}}))
    resources = as_answered(stored)["spec"]["resources"]
    assert resources["limits"] == resources["requests"] == {"cpu": "2", "memory": "1Gi"}


@pytest.mark.parametrize(("signal", "kept"), [("SIGRTMIN+3", "SIGRTMIN+3"), ("SIGNOTHING", "")])
async def test_only_known_stop_signals_are_kept(cluster: Cluster, signal: str, kept: str) -> None:
    stored = await cluster.create(manifest({"lifecycle": {"stopSignal": signal}}))
    assert stored.spec.containers[0].lifecycle.stopSignal == kept


async def test_a_pod_with_merged_label_keys_can_be_restored(cluster: Cluster) -> None:
    spread = {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {}}
    stored = await cluster.create(manifest(topologySpreadConstraints=[{**spread, "matchLabelKeys": ["track"]}]))
    copy = Pod(metadata={"name": "b", "namespace": "default", "labels": stored.metadata.labels}, spec=stored.spec)
    assert await refused_fields(cluster.create(copy)) == {"spec.topologySpreadConstraints[0][0]"}
    unmerge_label_keys(copy.spec)
    assert (await cluster.create(copy)).spec == stored.spec


def test_the_time_for_rules_and_warnings_is_linear_in_the_size_of_a_pod() -> None:
    made = pod("a")
    main, files = made.spec.containers[0], made.spec.volumes.add(name="files").volumeSource.secret
    files.secretName = "files"
    for number in range(1, 5_000):
        files.items.add(key="key", path=f"same/{number % 2}")
        main.ports.add(containerPort=80, hostPort=number)
        main.volumeMounts.add(name="files", mountPath=f"/{number}")
        made.spec.topologySpreadConstraints.add(maxSkew=1, topologyKey=str(number), whenUnsatisfiable="DoNotSchedule")
    kind, warnings = kind_of(made), []
    with within(2):
        kind.default(made)
        kind.check(made, warnings.extend)
    assert sum("overlapping paths" in warning for warning in warnings) == 4_997
