"""Validation: every rule refuses invalid values, and names the field and the allowed values. Also selectors, names and
rules for updates."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.codec import decode
from controlplane.api.registry import KINDS
from controlplane.kube.errors import InvalidError
from tests.unit.api.support import Cluster


def pod(**spec: Any) -> dict[str, Any]:
    base: dict[str, Any] = {"containers": [{"name": "a", "image": "host"}]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "x", "namespace": "d"}, "spec": {**base, **spec}}


def container(**fields: Any) -> dict[str, Any]:
    return pod(containers=[{"name": "a", "image": "host", **fields}])


def deployment(**spec: Any) -> dict[str, Any]:
    base: dict[str, Any] = {
        "selector": {"matchLabels": {"app": "x"}},
        "template": {"metadata": {"labels": {"app": "x"}}, "spec": {"containers": [{"name": "a", "image": "host"}]}},
    }
    meta = {"name": "x", "namespace": "d"}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": meta, "spec": {**base, **spec}}


def service(**spec: Any) -> dict[str, Any]:
    base: dict[str, Any] = {"ports": [{"port": 80}]}
    meta = {"name": "x", "namespace": "d"}
    return {"apiVersion": "v1", "kind": "Service", "metadata": meta, "spec": {**base, **spec}}


def meta(kind: str = "ConfigMap", **metadata: Any) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": "x", "namespace": "d", **metadata}}


def endpoints(**fields: Any) -> dict[str, Any]:
    return {
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": {"name": "x", "namespace": "d"},
        "addressType": "IPv4", **fields,
    }  # fmt: skip


def probe(**fields: Any) -> dict[str, Any]:
    return container(ports=[{"name": "http", "containerPort": 80}], readinessProbe=fields)


def rolling(**fields: Any) -> dict[str, Any]:
    return deployment(strategy={"rollingUpdate": fields})


WRONG = [
    (meta(labels={"-a": "b"}), "metadata.labels", "name part must be 1 to 63"),
    (meta(labels={"a": "b c"}), "metadata.labels", "a valid label value is empty, or"),
    (meta(labels={"UP/x": "b"}), "metadata.labels", "prefix part a lowercase RFC 1123 subdomain"),
    (meta(annotations={"a b": ""}), "metadata.annotations", "name part must be"),
    (meta(annotations={"a": "x" * 262144}), "metadata.annotations", "may not be more than 262144 bytes"),
    (meta(finalizers=["a b"]), "metadata.finalizers", "name part must be"),
    (meta(ownerReferences=[{"kind": "Pod"}]), "metadata.ownerReferences[0].apiVersion", "must not be empty"),
    (meta(name="A"), "metadata.name", "must consist of lower case letters"),
    (meta("Namespace", name="a.b", namespace=""), "metadata.name", "a lowercase RFC 1123 label"),
    ({**meta(), "data": {"a/b": "x"}}, "data[a/b]", "a valid config key must"),
    (pod(containers=[]), "spec.containers", "Required value"),
    (pod(restartPolicy="No"), "spec.restartPolicy", 'supported values: "Always", "OnFailure", "Never"'),
    (pod(nodeName="A"), "spec.nodeName", "a lowercase RFC 1123 subdomain"),
    (pod(nodeSelector={"a": "!"}), "spec.nodeSelector", "a valid label value"),
    (pod(activeDeadlineSeconds=0), "spec.activeDeadlineSeconds", "must be between 1 and"),
    (pod(tolerations=[{"operator": "Equal"}]), "spec.tolerations[0].operator", "must be 'Exists' when `key` is empty"),
    (pod(tolerations=[{"key": "a", "effect": "x"}]), "spec.tolerations[0].effect", "supported values"),
    (
        pod(tolerations=[{"key": "a", "tolerationSeconds": 1}]),
        "spec.tolerations[0].effect",
        "must be 'NoExecute' when `tolerationSeconds` is set",
    ),
    (
        pod(volumes=[{"name": "v", "emptyDir": {}, "hostPath": {"path": "/"}}]),
        "spec.volumes[0].hostPath",
        "may not specify more than 1 volume type",
    ),
    (pod(volumes=[{"name": "v", "emptyDir": {}}] * 2), "spec.volumes[1].name", 'Duplicate value: "v"'),
    (pod(containers=[{"name": "a", "image": "b"}] * 2), "spec.containers[1].name", 'Duplicate value: "a"'),
    (pod(containers=[{"name": "A", "image": "b"}]), "spec.containers[0].name", "a lowercase RFC 1123 label"),
    (pod(containers=[{"name": "a"}]), "spec.containers[0].image", "Required value"),
    (
        pod(affinity={"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {}}}),
        "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms",
        "must have at least one node selector term",
    ),
    (
        pod(
            affinity={
                "nodeAffinity": {
                    "preferredDuringSchedulingIgnoredDuringExecution": [
                        {
                            "weight": 5,
                            "preference": {"matchExpressions": [{"key": "a", "operator": "Gt", "values": ["1", "2"]}]},
                        }
                    ]
                }
            }
        ),
        (
            "spec.affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].preference"
            ".matchExpressions[0].values"
        ),
        "must be a single value when `operator` is 'Lt' or 'Gt'",
    ),
    (
        pod(topologySpreadConstraints=[{"topologyKey": "a"}]),
        "spec.topologySpreadConstraints[0].maxSkew",
        "must be greater than or equal to 1",
    ),
    (container(ports=[{"containerPort": 65536}]), "spec.containers[0].ports[0].containerPort", "between 1 and 65535"),
    (
        container(ports=[{"containerPort": 1, "protocol": "ICMP"}]),
        "spec.containers[0].ports[0].protocol",
        '"TCP", "UDP"',
    ),
    (container(ports=[{"containerPort": 1, "name": "80"}]), "spec.containers[0].ports[0].name", "at least one letter"),
    (container(env=[{"name": "A=B"}]), "spec.containers[0].env[0].name", "printable ASCII characters other than '='"),
    (
        container(env=[{"name": "A", "value": "1", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}]),
        "spec.containers[0].env[0].valueFrom",
        "may not be specified when `value` is not empty",
    ),
    (
        container(env=[{"name": "A", "valueFrom": {"fieldRef": {"fieldPath": "spec.x"}}}]),
        "spec.containers[0].env[0].valueFrom.fieldRef.fieldPath",
        "field label not supported",
    ),
    (
        container(volumeMounts=[{"name": "v", "mountPath": "/x"}]),
        "spec.containers[0].volumeMounts[0].name",
        "Not found",
    ),
    (
        container(resources={"requests": {"cpu": 2}, "limits": {"cpu": 1}}),
        "spec.containers[0].resources.requests",
        "must be less than or equal to cpu limit of 1",
    ),
    (
        container(resources={"limits": {"cpu": "-1"}}),
        "spec.containers[0].resources.limits[cpu]",
        "greater than or equal to 0",
    ),
    (
        container(livenessProbe={}),
        "spec.containers[0].livenessProbe",
        "must specify a handler type",
    ),
    (
        container(livenessProbe={"tcpSocket": {"port": 1}, "successThreshold": 2}),
        "spec.containers[0].livenessProbe.successThreshold",
        "must be 1",
    ),
    (probe(httpGet={"port": 0}), "spec.containers[0].readinessProbe.httpGet.port", "between 1 and 65535"),
    (
        probe(httpGet={"port": 1, "scheme": "FTP"}),
        "spec.containers[0].readinessProbe.httpGet.scheme",
        '"HTTP", "HTTPS"',
    ),
    (probe(exec={}), "spec.containers[0].readinessProbe.exec.command", "Required value"),
    (probe(exec={"command": ["a"]}, periodSeconds=-1), "spec.containers[0].readinessProbe.periodSeconds", "equal to 0"),
    (deployment(replicas=-1), "spec.replicas", "must be greater than or equal to 0"),
    (deployment(selector=None), "spec.selector", "Required value"),
    (deployment(selector={}), "spec.selector", "empty selector is invalid"),
    (
        deployment(selector={"matchLabels": {"app": "y"}}),
        "spec.template.metadata.labels",
        "`selector` does not match template `labels`",
    ),
    (
        deployment(selector={"matchExpressions": [{"key": "app", "operator": "Is"}]}),
        "spec.selector.matchExpressions[0].operator",
        '"Is": not a valid selector operator',
    ),
    (
        deployment(progressDeadlineSeconds=5, minReadySeconds=5),
        "spec.progressDeadlineSeconds",
        "greater than minReadySeconds",
    ),
    (deployment(strategy={"type": "Blue"}), "spec.strategy", 'supported values: "Recreate", "RollingUpdate"'),
    (
        deployment(strategy={"type": "Recreate", "rollingUpdate": {}}),
        "spec.strategy.rollingUpdate",
        "may not be specified when strategy `type` is 'Recreate'",
    ),
    (
        rolling(maxSurge=0, maxUnavailable=0),
        "spec.strategy.rollingUpdate.maxUnavailable",
        "may not be 0 when `maxSurge` is 0",
    ),
    (rolling(maxSurge="many"), "spec.strategy.rollingUpdate.maxSurge", "digits followed by '%'"),
    (rolling(maxUnavailable="101%"), "spec.strategy.rollingUpdate.maxUnavailable", "must not be greater than 100%"),
    (service(ports=[]), "spec.ports", "Required value"),
    (service(ports=[{"port": 0}]), "spec.ports[0].port", "between 1 and 65535"),
    (service(ports=[{"port": 1, "targetPort": "Web"}]), "spec.ports[0].targetPort", "lower case letters"),
    (
        service(ports=[{"port": 1, "nodePort": 30000}]),
        "spec.ports[0].nodePort",
        "may not be used when `type` is 'ClusterIP'",
    ),
    (service(sessionAffinity="IP"), "spec.sessionAffinity", 'supported values: "ClientIP", "None"'),
    (service(type="ExternalName", externalName="a b"), "spec.externalName", "a lowercase RFC 1123 subdomain"),
    (
        service(externalTrafficPolicy="Local"),
        "spec.externalTrafficPolicy",
        "may only be set for externally-accessible services",
    ),
    (service(type="NodePort", externalTrafficPolicy="Near"), "spec.externalTrafficPolicy", '"Cluster", "Local"'),
    (
        service(type="LoadBalancer", healthCheckNodePort=30001),
        "spec.healthCheckNodePort",
        "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'",
    ),
    (service(loadBalancerClass="a"), "spec.loadBalancerClass", "may only be used when `type` is 'LoadBalancer'"),
    (service(externalIPs=["10.0.0.9", "0.0.0.0"]), "spec.externalIPs[1]", "may not be unspecified (0.0.0.0)"),
    (service(externalIPs=["127.0.0.1"]), "spec.externalIPs[0]", "may not be in the loopback range (127.0.0.0/8, "),
    (service(externalIPs=["169.254.1.1"]), "spec.externalIPs[0]", "may not be in the link-local range (169.254.0.0/"),
    (service(externalIPs=["224.0.0.5"]), "spec.externalIPs[0]", "may not be in the link-local multicast range"),
    (endpoints(ports=[{"name": "a"}, {"name": "a"}]), "ports[1].name", 'Duplicate value: "a"'),
]


@pytest.mark.parametrize(("manifest", "field", "said"), WRONG, ids=[f"{m['kind']}-{f}" for m, f, _ in WRONG])
def test_an_invalid_object_is_refused_with_the_name_of_the_field(
    manifest: dict[str, Any], field: str, said: str
) -> None:
    decoded = decode(manifest)
    decoded.kind.default(decoded.message)
    with pytest.raises(InvalidError) as caught:
        decoded.kind.check(decoded.message)
    causes = {cause.field: cause.message for cause in caught.value.causes}
    assert field in causes, causes
    assert said in causes[field]
    assert f"{field}: " in caught.value.message


@pytest.mark.parametrize(
    "manifest",
    [
        pod(tolerations=[{"operator": "Exists"}]),
        pod(volumes=[{"name": "tmp"}]),
        probe(httpGet={"port": "undeclared"}),
        container(env=[{"name": "A.b-c", "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['app']"}}}]),
        deployment(selector={"matchExpressions": [{"key": "app", "operator": "In", "values": ["x", "y"]}]}),
        deployment(strategy={"type": "Recreate"}),
        rolling(maxSurge="100%", maxUnavailable=0),
        service(ports=[{"port": 53, "name": "a"}, {"port": 53, "name": "b", "protocol": "UDP"}]),
        service(ports=[], clusterIP="None"),
        endpoints(addressType="FQDN", endpoints=[{"addresses": ["example.com"]}]),
        meta(labels={"example.com/a": ""}, annotations={"Example.com/A": "anything at all"}),
    ],
)
def test_objects_that_kubernetes_accepts_are_accepted(manifest: dict[str, Any]) -> None:
    decoded = decode(manifest)
    decoded.kind.default(decoded.message)
    decoded.kind.check(decoded.message)


def update(kind: str, old: dict[str, Any], new: dict[str, Any]) -> None:
    row = next(row for row in KINDS if row.kind == kind)
    before, after = decode(old).message, decode(new).message
    for obj in (before, after):
        row.default(obj)
    row.check_update(after, before)


@pytest.mark.parametrize(
    "change",
    [
        {"containers": [{"name": "a", "image": "host:2"}]},
        {"activeDeadlineSeconds": 60},
        {"tolerations": [{"key": "a", "operator": "Exists"}]},
    ],
    ids=lambda change: next(iter(change)),
)
def test_mutable_fields_of_a_pod_may_change(change: dict[str, Any]) -> None:
    update("Pod", container(imagePullPolicy="Never"), pod(**_never(change)))


def _never(change: dict[str, Any]) -> dict[str, Any]:
    base = {"containers": [{"name": "a", "image": "host"}], **change}
    return {**base, "containers": [{**c, "imagePullPolicy": "Never"} for c in base["containers"]]}


@pytest.mark.parametrize(
    ("change", "changed"),
    [
        ({"containers": [{"name": "a", "image": "host", "command": ["x"]}]}, "spec.containers"),
        ({"terminationGracePeriodSeconds": 5}, "spec.terminationGracePeriodSeconds"),
        ({"restartPolicy": "Never"}, "spec.restartPolicy"),
        ({"nodeSelector": {"a": "b"}}, "spec.nodeSelector"),
    ],
)
def test_a_change_to_an_immutable_field_of_a_pod_is_refused_by_name(change: dict[str, Any], changed: str) -> None:
    with pytest.raises(InvalidError, match=f"changed: {changed}"):
        update("Pod", pod(), pod(**change))


def test_a_service_stored_with_a_loopback_address_keeps_it_and_gets_no_other() -> None:
    stored = service(externalIPs=["127.0.0.1"])
    update("Service", stored, service(externalIPs=["10.0.0.9", "127.0.0.1"], ports=[{"port": 81}]))
    with pytest.raises(
        InvalidError, match=r'spec.externalIPs\[1\]: Invalid value: "127.0.0.2": may not be in the loop'
    ):
        update("Service", stored, service(externalIPs=["127.0.0.1", "127.0.0.2"]))


def test_a_toleration_cannot_be_removed() -> None:
    with pytest.raises(InvalidError, match="existing toleration can not be modified"):
        update("Pod", pod(tolerations=[{"key": "a", "operator": "Exists"}]), pod())


def test_scheduling_gates_are_only_ever_removed() -> None:
    gated, more = [{"name": "a"}, {"name": "b"}], [{"name": "a"}, {"name": "c"}]
    update("Pod", pod(schedulingGates=gated), pod(schedulingGates=gated[:1]))
    update("Pod", pod(schedulingGates=gated), pod())
    with pytest.raises(InvalidError, match="found new scheduling gate 'c'"):
        update("Pod", pod(schedulingGates=gated), pod(schedulingGates=more))


def test_an_immutable_config_map_stays_as_it_is() -> None:
    old = {**meta(), "data": {"a": "1"}, "immutable": True}
    update("ConfigMap", old, {**old, "metadata": {**old["metadata"], "labels": {"x": "y"}}})
    for new in ({**old, "data": {"a": "2"}}, {**old, "immutable": False}):
        with pytest.raises(InvalidError, match="field is immutable when `immutable` is set"):
            update("ConfigMap", old, new)


def test_the_address_type_of_an_endpoint_slice_is_immutable() -> None:
    with pytest.raises(InvalidError, match=r"addressType: .*field is immutable"):
        update("EndpointSlice", endpoints(), endpoints(addressType="FQDN"))


@pytest.mark.parametrize("kind", ["Deployment", "ReplicaSet", "StatefulSet"])
@pytest.mark.parametrize(
    ("status", "field"),
    [
        ({"replicas": 2, "readyReplicas": 1, "availableReplicas": 2}, "status.availableReplicas"),
        ({"replicas": 1, "readyReplicas": 2}, "status.readyReplicas"),
        ({"replicas": -1}, "status.replicas"),
    ],
)
async def test_available_replicas_cannot_exceed_ready_replicas(kind: str, status: dict[str, int], field: str) -> None:
    cluster = await Cluster().start()
    stored = (await cluster.apply({**deployment(), "kind": kind, "metadata": {"name": "x"}})).object
    resource = f"{kind.lower()}s"
    assert getattr(stored, stored.WhichOneof("kind") or "").metadata.name == "x"
    with pytest.raises(InvalidError) as caught:
        await cluster.patch(resource, "x", {"status": status}, subresource="status")
    assert field in {cause.field for cause in caught.value.causes}
    await cluster.patch(resource, "x", {"status": {"replicas": 1, "readyReplicas": 1}}, subresource="status")
