"""Protobuf bodies are accepted like JSON bodies."""

from __future__ import annotations

import base64
import io
from typing import Any

import pytest

from controlplane.api.kinds import BUILT_IN
from controlplane.pb.k8s.apps_v1_pb2 import ControllerRevision
from controlplane.pb.k8s.certificates_v1_pb2 import CertificateSigningRequest, CertificateSigningRequestSpec
from controlplane.pb.k8s.meta_v1_pb2 import DeleteOptions
from controlplane.pb.k8s.runtime_pb2 import RawExtension
from controlplane.pb.k8s.storage_v1_pb2 import CSINode, CSINodeDriver, CSINodeSpec
from controlplane.rest.bodies import JSON, PROTOBUF
from tests.unit.kube.encoding.envelope_support import RECORDED, envelope
from tests.unit.rest.server_support import MAPS, Site, config_map
from tests.unit.rest.special_writes_support import PEM


async def test_whatever_kubectl_makes_is_taken(site: Site) -> None:
    served = {(kind.api_version, kind.kind) for kind in BUILT_IN}
    for row in RECORDED:
        if (row["json"]["apiVersion"], row["json"]["kind"]) in served:
            body = base64.b64decode(row["body"])
            status, made = await site.ask("POST", f"{row['path']}?dryRun=All", body, PROTOBUF)
            if "--scopes=BestEffort" in row["command"]:  # Kubernetes refuses this scope with cpu and memory too
                assert (status, made["details"]["kind"]) == (422, "ResourceQuota")
                continue
            assert (status, made["kind"]) == (201, row["json"]["kind"]), (row["command"], made)


@pytest.mark.parametrize(
    ("path", "message", "value"),
    [
        (
            "/apis/storage.k8s.io/v1/csinodes",
            CSINode(spec=CSINodeSpec(drivers=[CSINodeDriver(name="d", nodeID="n")])),
            {"drivers": [{"name": "d", "nodeID": "n", "topologyKeys": None}]},
        ),
        (
            "/apis/apps/v1/namespaces/default/controllerrevisions",
            ControllerRevision(revision=2, data=RawExtension(raw=b'{"spec":{"template":{}}}')),
            {"template": {}},
        ),
        (
            "/apis/certificates.k8s.io/v1/certificatesigningrequests",
            CertificateSigningRequest(
                spec=CertificateSigningRequestSpec(request=PEM, signerName="a.example.com/s", usages=["client auth"])
            ),
            {"request": base64.b64encode(PEM).decode(), "signerName": "a.example.com/s", "usages": ["client auth"]},
        ),
    ],
)
async def test_what_programs_of_kubernetes_make_is_taken(
    site: Site, path: str, message: Any, value: dict[str, Any]
) -> None:
    """Regression: kubelets and the controller manager got the status 415, and they do not retry with JSON."""
    message.metadata.name = "x"
    version = "/".join(path.split("/")[2:4])
    body = envelope(version, message.DESCRIPTOR.name, message.SerializeToString())
    assert (await site.ask("POST", path, body, PROTOBUF))[0] == 201
    _, made = await site.ask("GET", f"{path}/x")
    spec = made.get("data", made)["spec"]
    assert {name: spec[name] for name in value} == value


async def test_delete_options_in_protobuf_count(site: Site) -> None:
    await site.ask("POST", MAPS, config_map("x"))
    options = DeleteOptions()
    options.preconditions.uid = "another"
    body = envelope("v1", "DeleteOptions", options.SerializeToString())
    status, refused = await site.ask("DELETE", f"{MAPS}/x", body, PROTOBUF)
    assert (status, refused["reason"]) == (409, "Conflict")


async def test_an_object_may_be_sent_as_yaml(site: Site) -> None:
    """Regression: such a body was refused as "not valid JSON"."""
    manifest = b"apiVersion: v1\nkind: ConfigMap\nmetadata: {name: x}\ndata:\n  a: '1'  # text\n"
    status, made = await site.ask("POST", MAPS, manifest, "application/yaml")
    assert (status, made["data"]) == (201, {"a": "1"})
    status, left = await site.ask("DELETE", f"{MAPS}/x", b"dryRun: [All]", "application/yaml; charset=utf-8")
    assert (status, left["status"]) == (200, "Success")
    assert (await site.ask("GET", f"{MAPS}/x"))[0] == 200


@pytest.mark.parametrize(("body", "why"), [(b"a: b: c", "not valid YAML"), (b"- 1", "must be an object")])
async def test_yaml_that_is_no_object_is_refused(site: Site, body: bytes, why: str) -> None:
    status, refused = await site.ask("POST", MAPS, body, "application/yaml")
    assert (status, refused["reason"], why in refused["message"]) == (400, "BadRequest", True)


async def test_a_body_that_is_too_long_is_refused_with_a_status(site: Site) -> None:
    async with site.http.post(
        site.url(MAPS), data=io.BytesIO(b" " * ((1 << 22) + 1)), headers={"Content-Type": JSON}
    ) as answer:
        assert (answer.status, (await answer.json())["reason"]) == (413, "RequestEntityTooLarge")


async def test_a_refusal_names_the_object(site: Site) -> None:
    """Regression: for one wrong manifest among many, kubectl printed only "The request is invalid"."""
    _, invalid = await site.ask("POST", MAPS, {**config_map("x"), "data": {"a b": "1"}})
    assert (invalid["reason"], invalid["details"]["kind"], invalid["details"]["name"]) == ("Invalid", "ConfigMap", "x")
    assert invalid["details"]["causes"]
    _, missing = await site.ask("GET", f"{MAPS}/x")
    assert missing["details"] == {"kind": "configmaps", "name": "x"}


async def test_what_is_not_served_is_refused_with_details_that_name_nothing(site: Site) -> None:
    """Regression: ``kubectl debug POD`` crashed when the server did not support it, because it reads a name there
    without a check."""
    patch = "application/strategic-merge-patch+json"
    status, refused = await site.ask("PATCH", "/api/v1/namespaces/default/pods/x/unknown", {}, patch)
    assert (status, refused["reason"], refused["details"]) == (404, "NotFound", {})
