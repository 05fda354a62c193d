"""Fields of pod templates: invalid values are refused, valid ones are stored, and stored ones are forgiven."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.registry import kind_of
from controlplane.api.stored import storage
from controlplane.kube.errors import InvalidError
from tests.unit.api.support import Cluster, pod

SECRET = {"name": "s", "key": "k"}


def manifest(spec: dict[str, Any] | None = None, **container: Any) -> dict[str, Any]:
    """A Deployment with these fields in its pod template."""
    main = {"name": "main", "image": "host", "command": ["sleep", "9"], **container}
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web"},
        "spec": {
            "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [main], **(spec or {})}},
        },
    }


def files(item: dict[str, Any]) -> dict[str, Any]:
    """A volume with one file that contains a field of the pod."""
    return {"volumes": [{"name": "v", "downwardAPI": {"items": [item]}}]}


REFUSED = [
    (manifest(files({"path": "x", "fieldRef": {"fieldPath": "status.podIP"}})), 'Unsupported value: "status.podIP"'),
    (manifest(files({"path": "../x", "fieldRef": {"fieldPath": "metadata.uid"}})), "must not contain '..'"),
    (manifest({"volumes": [{"name": "v", "persistentVolumeClaim": {}}]}), "persistentVolumeClaim.claimName: Required"),
    (manifest({"hostAliases": [{"ip": "db", "hostnames": ["db"]}]}), "must be a valid IP address"),
    (manifest({"hostAliases": [{"ip": "10.0.0.1", "hostnames": ["a b"]}]}), r"hostnames\[0\]: Invalid value"),
    (manifest({"dnsPolicy": "None"}), "must provide at least one DNS nameserver"),
    (manifest({"dnsConfig": {"nameservers": ["10.0.0.1"] * 4}}), "must not have more than 3 nameservers"),
    (manifest({"dnsConfig": {"searches": ["a b"]}}), r"searches\[0\]: Invalid value"),
    (manifest({"dnsConfig": {"options": [{"value": "1"}]}}), "must have a name"),
    (manifest({"subdomain": "a.b"}), "subdomain: Invalid value"),
    (manifest({"runtimeClassName": "a b"}), 'runtimeClassName: Invalid value: "a b": a lowercase'),
    (manifest({"resourceClaims": [{"name": "gpu"}]}), "must specify one of: `resourceClaimName`"),
    (manifest({"activeDeadlineSeconds": 60}), "activeDeadlineSeconds: Forbidden"),
    (manifest({"securityContext": {"fsGroup": 1 << 31}}), "fsGroup: Invalid value: 2147483648"),
    (manifest(securityContext={"runAsUser": -1}), "runAsUser: Invalid value: -1"),
    (manifest(restartPolicy="always"), 'restartPolicy: Unsupported value: "always"'),
    (
        manifest(
            {"volumes": [{"name": "a"}, {"name": "b"}]},
            volumeMounts=[{"name": "a", "mountPath": "/data"}, {"name": "b", "mountPath": "/data"}],
        ),
        r'volumeMounts\[1\].mountPath: Invalid value: "/data": must be unique',
    ),
    (
        manifest(ports=[{"containerPort": 1, "hostPort": 80}, {"containerPort": 2, "hostPort": 80}]),
        r'ports\[1\].hostPort: Duplicate value: "TCP//80"',
    ),
    (manifest(envFrom=[{"prefix": "a=", "configMapRef": {"name": "x"}}]), r'envFrom\[0\].prefix: Invalid value: "a="'),
    (manifest({"securityContext": {"sysctls": [{"name": "foo-"}]}}), r'sysctls\[0\].name: Invalid value: "foo-"'),
    (manifest({"securityContext": {"sysctls": [{"name": "bar.."}]}}), r'sysctls\[0\].name: Invalid value: "bar.."'),
    (manifest({"resources": {"limits": {"x.example.com/gpu": "1"}}}), 'Unsupported value: "x.example.com/gpu"'),
    (
        manifest({"resources": {"requests": {"cpu": "1"}}}, resources={"requests": {"cpu": "2"}}),
        "must be greater than or equal to aggregate container requests of 2",
    ),
    (manifest({"resources": {"limits": {"cpu": "1"}}}, resources={"limits": {"cpu": "2"}}), "to pod limits of 1"),
    (
        manifest(readinessProbe={"grpc": {"port": 1}, "terminationGracePeriodSeconds": 5}),
        "must not be set for readinessProbes",
    ),
    (manifest(livenessProbe={"grpc": {"port": 1}, "terminationGracePeriodSeconds": 0}), "greater than or equal to 1"),
]


@pytest.mark.parametrize(("values", "said"), REFUSED, ids=[said for _, said in REFUSED])
async def test_an_invalid_template_is_refused(values: dict[str, Any], said: str) -> None:
    cluster = await Cluster().start()
    with pytest.raises(InvalidError, match=said) as caught:
        await cluster.apply(values)
    assert caught.value.causes[0].field.startswith("spec.template.spec.")


@pytest.mark.parametrize("size", ["much", "-1"])
async def test_an_invalid_size_limit_is_refused(size: str) -> None:
    cluster = await Cluster().start()
    made = pod("a")
    made.spec.volumes.add(name="v").volumeSource.emptyDir.sizeLimit.string = size
    with pytest.raises(InvalidError, match=r"spec\.volumes\[0\]\.emptyDir\.sizeLimit: "):
        await cluster.create(made)


async def test_host_names_aliases_and_dns_settings_of_a_pod_are_accepted_without_warnings() -> None:
    cluster = await Cluster().start()
    alias, config = (
        {"ip": "10.0.0.1", "hostnames": ["db.example"]},
        {"nameservers": ["::1"], "searches": ["a_b.example."]},
    )
    applied = await cluster.apply(
        manifest({"hostname": "a", "subdomain": "b", "hostAliases": [alias], "dnsPolicy": "None", "dnsConfig": config})
    )
    assert not applied.warnings


async def test_secrets_are_served() -> None:
    cluster = await Cluster().start()
    values = manifest(
        {"volumes": [{"name": "v", "secret": {"secretName": "s"}}]},
        env=[{"name": "A", "valueFrom": {"secretKeyRef": SECRET}}],
        envFrom=[{"secretRef": {"name": "s"}}],
    )
    assert not (await cluster.apply(values)).warnings


async def stored_by_an_older_version(cluster: Cluster) -> Any:
    """A stored Deployment that the current version would refuse."""
    await cluster.apply(manifest())
    stored = await cluster.get("deployments", "web")
    stored.spec.template.spec.containers[0].env.add(name="A").valueFrom.secretKeyRef.key = "k"
    stored.spec.template.spec.hostAliases.add(ip="db")
    main = stored.spec.template.spec.containers[0]
    main.restartPolicy = "always"
    main.readinessProbe.handler.grpc.port = 1
    main.readinessProbe.terminationGracePeriodSeconds = 0
    main.env.add(name="B", value="caf3")
    kind = kind_of(stored)
    value, raw = storage.encode(kind, stored)
    in_latin_1 = raw.replace(b"caf3", "caf\xe9".encode("latin-1"))
    await cluster.put_raw(storage.storage_key(kind, "default", "web"), value.replace(raw, in_latin_1))
    return await cluster.get("deployments", "web")


async def test_a_stored_object_that_is_now_invalid_can_still_be_updated_in_other_fields() -> None:
    cluster = await Cluster().start()
    stored = await stored_by_an_older_version(cluster)
    stored.status.replicas = 3
    stored = await cluster.update_status(stored)
    stored.spec.replicas = 5
    stored.spec.template.spec.containers.add(name="first", image="host")
    stored.spec.template.spec.containers.reverse()
    assert (await cluster.update(stored)).spec.replicas == 5
    await cluster.patch("deployments", "web", {"metadata": {"labels": {"a": "b"}}})
    claims = {"resourceClaims": [{"name": "gpu"}]}
    with pytest.raises(InvalidError, match="must specify one of: `resourceClaimName`") as caught:
        await cluster.patch("deployments", "web", {"spec": {"template": {"spec": claims}}})
    assert len(caught.value.causes) == 1
