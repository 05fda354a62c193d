"""CustomResourceDefinitions: their lifecycle, their OpenAPI documents, and the validation of fields."""

import json
import re
import time

from tests.conformance.api_operations_support import CONDITION
from tests.conformance.support import Watching, unique

DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
ANYTHING = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
TEXT = {"type": "string"}
MERGE, JSON = {"content": "application/merge-patch+json"}, {"content": "application/json-patch+json"}
#: An object with an array of objects, of which one field is required.
BARS = {
    "type": "object",
    "description": "Foo of the test",
    "properties": {
        "spec": {
            "type": "object",
            "description": "Specification of Foo",
            "properties": {
                "bars": {
                    "type": "array",
                    "description": "List of Bars",
                    "items": {
                        "type": "object",
                        "required": ["name"],
                        "properties": {
                            "name": {**TEXT, "description": "Name of Bar"},
                            "age": {"type": "integer", "description": "Age of Bar"},
                            "bazs": {"type": "array", "items": TEXT},
                        },
                    },
                }
            },
        }
    },
}


def definition(name, labels=None, schema=ANYTHING, versions=("v1",)):
    plural = name.split(".")[0]
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": name, "labels": labels or {}},
        "spec": {
            "group": name.split(".", 1)[1],
            "scope": "Namespaced",
            "names": {
                "plural": plural,
                "singular": plural[:-1],
                "kind": plural[:-1].title(),
                "listKind": f"{plural[:-1].title()}List",
            },
            "versions": [
                {"name": v, "served": True, "storage": v == versions[0], "schema": {"openAPIV3Schema": schema}}
                for v in versions
            ],
        },
    }


def test_watch(api):
    """[sig-api-machinery] CustomResourceDefinition Watch CustomResourceDefinition Watch watch on custom resource
    definition objects"""
    name = f"things.{unique('w')}.conf.example"
    watching = Watching(
        api, f"{DEFINITIONS}?watch=1&resourceVersion={api.ok('GET', DEFINITIONS)['metadata']['resourceVersion']}"
    )
    api.ok("POST", DEFINITIONS, definition(name))
    watching.wait("ADDED", lambda o: o["metadata"]["name"] == name)
    api.ok("PATCH", f"{DEFINITIONS}/{name}", {"metadata": {"labels": {"changed": "yes"}}}, **MERGE)
    watching.wait(
        "MODIFIED",
        lambda o: o["metadata"]["name"] == name and (o["metadata"].get("labels") or {}).get("changed") == "yes",
    )
    api.ok("DELETE", f"{DEFINITIONS}/{name}")
    watching.wait("DELETED", lambda o: o["metadata"]["name"] == name)


def test_create_and_delete(api):
    """[sig-api-machinery] CustomResourceDefinition resources Simple CustomResourceDefinition creating/deleting
    custom resource definition objects works"""
    name = f"things.{unique('c')}.conf.example"
    api.ok("POST", DEFINITIONS, definition(name))
    api.wait(
        lambda: (
            {"NamesAccepted": "True", "Established": "True"}.items()
            <= {c["type"]: c["status"] for c in api.ok("GET", f"{DEFINITIONS}/{name}")["status"]["conditions"]}.items()
        ),
        20,
    )
    api.ok("DELETE", f"{DEFINITIONS}/{name}")
    api.wait(lambda: api.request("GET", f"{DEFINITIONS}/{name}")[0] == 404, 20, "definition gone")
    api.wait(
        lambda: api.request("GET", f"/apis/{name.split('.', 1)[1]}/v1/things", raw=True)[0] == 404, 20, "kind gone"
    )


def test_status(api, crd):
    """[sig-api-machinery] CustomResourceDefinition resources Simple CustomResourceDefinition
    getting/updating/patching custom resource definition status sub-resource works"""
    _, path = crd()
    now = api.ok("GET", f"{path}/status")
    assert now["kind"] == "CustomResourceDefinition"
    assert now["status"]["storedVersions"] == ["v1"]
    now["status"]["conditions"].append(CONDITION)
    assert "Tried" in [c["type"] for c in api.ok("PUT", f"{path}/status", now)["status"]["conditions"]]
    now = api.ok("GET", f"{path}/status")
    assert {"Tried": "set by a test"}.items() <= {
        c["type"]: c.get("message") for c in now["status"]["conditions"]
    }.items()
    conditions = [c | ({"message": "patched"} if c["type"] == "Tried" else {}) for c in now["status"]["conditions"]]
    api.ok("PATCH", f"{path}/status", {"status": {"conditions": conditions}}, **MERGE)
    assert {"Tried": "patched"}.items() <= {
        c["type"]: c.get("message") for c in api.ok("GET", path)["status"]["conditions"]
    }.items()


def test_list(api):
    """[sig-api-machinery] CustomResourceDefinition resources Simple CustomResourceDefinition listing custom resource
    definition objects works"""
    group, label = f"{unique('l')}.conf.example", unique("many")
    names = [f"{letter * 4}s.{group}" for letter in "abcdefghij"]
    for name in names:
        api.ok("POST", DEFINITIONS, definition(name, {"many": label}))
    api.ok("POST", DEFINITIONS, definition(f"others.{group}", {"many": "no"}))
    path = f"{DEFINITIONS}?labelSelector=many%3D{label}"
    assert sorted(o["metadata"]["name"] for o in api.ok("GET", path)["items"]) == names
    api.ok("DELETE", path)
    api.wait(lambda: api.ok("GET", path)["items"] == [], 30, "gone")
    assert "deletionTimestamp" not in api.ok("GET", f"{DEFINITIONS}/others.{group}")["metadata"]
    api.ok("DELETE", f"{DEFINITIONS}/others.{group}")


def test_defaults(api, ns, crd):
    """[sig-api-machinery] CustomResourceDefinition resources custom resource defaulting for requests and from
    storage works"""
    group, path = crd(schema={"type": "object", "properties": {"a": TEXT, "b": TEXT}})
    things, fields = f"/apis/{group}/v1/namespaces/{ns}/things", "/spec/versions/0/schema/openAPIV3Schema/properties"

    def create(name):
        return api.ok("POST", things, {"apiVersion": f"{group}/v1", "kind": "Thing", "metadata": {"name": name}})

    assert "a" not in create("first")
    api.ok("PATCH", path, [{"op": "add", "path": f"{fields}/a/default", "value": "A"}], **JSON)
    api.wait(lambda: api.ok("GET", f"{things}/first").get("a") == "A", 20, "default from storage")
    api.wait(lambda: create(unique("probe")).get("a") == "A", 20, "default in a request")
    time.sleep(1)
    assert create("second")["a"] == "A"
    api.ok(
        "PATCH",
        path,
        [{"op": "remove", "path": f"{fields}/a/default"}, {"op": "add", "path": f"{fields}/b/default", "value": "B"}],
        **JSON,
    )
    api.wait(lambda: api.ok("GET", f"{things}/second").get("b") == "B", 20, "the other default")
    time.sleep(1)
    assert api.ok("GET", f"{things}/second")["a"] == "A", "what was defaulted in the request stays"
    assert "a" not in api.ok("GET", f"{things}/first"), "what was defaulted from storage does not"


def test_discovery(api):
    """[sig-api-machinery] CustomResourceDefinition resources should include custom resource definition resources in
    discovery documents"""
    version = {"groupVersion": "apiextensions.k8s.io/v1", "version": "v1"}
    assert (
        version in next(g for g in api.ok("GET", "/apis")["groups"] if g["name"] == "apiextensions.k8s.io")["versions"]
    )
    assert "customresourcedefinitions" in [
        r["name"] for r in api.ok("GET", "/apis/apiextensions.k8s.io/v1")["resources"]
    ]
    status, answer = api.request("GET", "/apis/apiextensions.k8s.io", raw=True)
    assert status == 200, f"GET /apis/apiextensions.k8s.io: {status}"
    assert version in json.loads(answer)["versions"], f"GET /apis/apiextensions.k8s.io: {status}"


def published(api, group, version, kind="Thing"):
    """The schema in OpenAPI v2, or None. OpenAPI v3 must have it, too."""

    def schema(status, answer):
        assert status == 404 or answer[:1] == b"{", "OpenAPI is no JSON"
        known = (json.loads(answer) if status == 200 else {}).get
        found = known("definitions") or known("components", {}).get("schemas") or {}
        return next(
            (
                d
                for d in found.values()
                if {"group": group, "version": version, "kind": kind} in d.get("x-kubernetes-group-version-kind", [])
            ),
            None,
        )

    found = schema(*api.request("GET", "/openapi/v2", raw=True))
    assert not found or schema(*api.request("GET", f"/openapi/v3/apis/{group}/{version}", raw=True)), (
        "in OpenAPI v2 only"
    )
    return found


def test_version_no_longer_served(api, crd):
    """[sig-api-machinery] CustomResourcePublishOpenAPI removes definition from spec when one version gets changed to
    not be served"""
    group, path = crd(versions=("v5", "v6alpha1"), schema=BARS)
    before = [api.wait(lambda v=v: published(api, group, v), 60, f"{v} published") for v in ("v5", "v6alpha1")]
    assert all(d["properties"]["spec"]["properties"]["bars"]["items"]["required"] == ["name"] for d in before)
    api.ok("PATCH", path, [{"op": "replace", "path": "/spec/versions/1/served", "value": False}], **JSON)
    api.wait(lambda: published(api, group, "v6alpha1") is None, 60, "v6alpha1 removed")
    assert published(api, group, "v5") == before[0]


def test_version_renamed(api, crd):
    """[sig-api-machinery] CustomResourcePublishOpenAPI updates the published spec when one version gets renamed"""
    group, path = crd(versions=("v2", "v3"), schema=BARS)
    first, second = [api.wait(lambda v=v: published(api, group, v), 60, f"{v} published") for v in ("v2", "v3")]
    api.ok("PATCH", path, [{"op": "replace", "path": "/spec/versions/1/name", "value": "v4"}], **JSON)
    renamed = api.wait(lambda: published(api, group, "v4"), 60, "v4 published")
    assert renamed["properties"]["spec"] == second["properties"]["spec"]
    api.wait(lambda: published(api, group, "v3") is None, 60, "v3 removed")
    assert published(api, group, "v2") == first


def by_kubectl(api, ns, group, body, ok=True):
    """Create and apply an object with kubectl's validation, and return the error output."""
    said = []
    for verb in ("create", "apply"):
        one = {"apiVersion": f"{group}/v1", "kind": "Thing", "metadata": {"name": unique("x")}, **body}
        done = api.kubectl(verb, "-n", ns, "--validate=true", "-f", "-", stdin=json.dumps(one), ok=False)
        assert (done.returncode == 0) == ok, f"{verb} {body}: {done.stdout}{done.stderr}"
        said.append(done.stderr)
        if ok:
            name = f"things.v1.{group}/{one['metadata']['name']}"
            changed = json.dumps(one | {"metadata": {**one["metadata"], "labels": {"changed": "yes"}}})
            api.kubectl("apply", "-n", ns, "--validate=true", "-f", "-", stdin=changed)
            assert api.kubectl("get", name, "-n", ns, "-o", "jsonpath={.metadata.labels.changed}") == "yes"
            api.kubectl("delete", name, "-n", ns)
    return " ".join(said)


def explained(api, group, field="", *pattern):
    text = api.wait(lambda: api.kubectl("explain", f"things{field}", f"--api-version={group}/v1"), 60, "explain")
    for part in pattern:
        assert re.search(part, text, re.DOTALL), f"no {part!r} in: {text}"


def test_unknown_fields_at_root(api, ns, crd):
    """[sig-api-machinery] CustomResourcePublishOpenAPI works for CRD preserving unknown fields at the schema root"""
    group, _ = crd(schema=ANYTHING | {"description": "anything goes"})
    by_kubectl(api, ns, group, {"a": {"b": [1, {"c": "d"}]}})
    explained(api, group, "", r"GROUP:\s+" + re.escape(group), r"KIND:\s+Thing")


def test_unknown_fields_in_embedded_object(api, ns, crd):
    """[sig-api-machinery] CustomResourcePublishOpenAPI works for CRD preserving unknown fields in an embedded object"""
    group, _ = crd(
        schema={
            "type": "object",
            "description": "unknown fields in a nested field",
            "properties": {"spec": ANYTHING | {"description": "Specification of Waldo"}},
        }
    )
    by_kubectl(api, ns, group, {"spec": {"a": {"b": [1]}}})
    explained(
        api,
        group,
        "",
        r"KIND:\s+Thing",
        "DESCRIPTION:.*unknown fields in a nested field",
        r"spec\s+<.*Specification of Waldo",
    )


def test_without_schema(api, ns, crd):
    """[sig-api-machinery] CustomResourcePublishOpenAPI works for CRD without validation schema"""
    group, _ = crd(schema=ANYTHING)
    by_kubectl(api, ns, group, {"a": {"b": [1]}, "spec": "text"})
    explained(api, group, "", r"KIND:\s+Thing", r"DESCRIPTION:\s+\S+")


def test_with_schema(api, ns, crd):
    """[sig-api-machinery] CustomResourcePublishOpenAPI works for CRD with validation schema"""
    group, _ = crd(schema=BARS)
    by_kubectl(api, ns, group, {"spec": {"bars": [{"name": "one", "age": 3, "bazs": ["x"]}]}})
    assert 'unknown field "spec.foo"' in by_kubectl(api, ns, group, {"spec": {"foo": True, "bars": []}}, ok=False)
    assert "Required value" in by_kubectl(api, ns, group, {"spec": {"bars": [{"age": 3}]}}, ok=False)
    explained(
        api, group, "", "DESCRIPTION:.*Foo of the test.*FIELDS:.*apiVersion.*metadata.*spec.*Specification of Foo"
    )
    explained(api, group, ".metadata", "DESCRIPTION:.*FIELDS:.*creationTimestamp")
    explained(api, group, ".spec", "DESCRIPTION:.*Specification of Foo.*FIELDS:.*bars.*List of Bars")
    explained(
        api,
        group,
        ".spec.bars",
        r"FIELD: bars.*age\s+<integer>.*bazs\s+<\[\]string>.*name\s+<string>.*required.*Name of Bar",
    )
    assert api.kubectl("explain", "things.spec.bars2", f"--api-version={group}/v1", ok=False).returncode != 0


def test_of_other_groups(api, crd):
    """[sig-api-machinery] CustomResourcePublishOpenAPI works for multiple CRDs of different groups"""
    groups = {crd(versions=(v,), schema=BARS)[0]: v for v in ("v4", "v5")}
    for group, version in groups.items():
        assert (
            api.wait(lambda g=group, v=version: published(api, g, v), 60, f"{group}/{version} published")["description"]
            == "Foo of the test"
        )


def test_of_other_versions(api, crd):
    """[sig-api-machinery] CustomResourcePublishOpenAPI works for multiple CRDs of same group but different versions"""
    group, _ = crd(versions=("v2", "v3"), schema={"v2": BARS, "v3": BARS | {"description": "newer"}})
    for version, told in (("v2", "Foo of the test"), ("v3", "newer")):
        assert api.wait(lambda v=version: published(api, group, v), 60, f"{version} published")["description"] == told


def test_of_other_kinds(api):
    """[sig-api-machinery] CustomResourcePublishOpenAPI works for multiple CRDs of same group and version but
    different kinds"""
    group = f"{unique('k')}.conf.example"
    for plural in ("foos", "bars"):
        api.ok("POST", DEFINITIONS, definition(f"{plural}.{group}", schema=BARS | {"description": f"all {plural}"}))
    try:
        for kind, told in (("Foo", "all foos"), ("Bar", "all bars")):
            assert (
                api.wait(lambda k=kind: published(api, group, "v1", k), 60, f"{kind} published")["description"] == told
            )
    finally:
        for plural in ("foos", "bars"):
            api.ok("DELETE", f"{DEFINITIONS}/{plural}.{group}")


def test_unknown_fields_are_taken(api, ns, crd):
    """[sig-api-machinery] FieldValidation should create/apply a CR with unknown fields for CRD with no validation
    schema"""
    group, _ = crd(schema=ANYTHING)
    by_kubectl(api, ns, group, {"unknown": {"deep": [1]}})


def test_valid_is_taken(api, ns, crd):
    """[sig-api-machinery] FieldValidation should create/apply a valid CR for CRD with validation schema"""
    group, _ = crd(schema=BARS)
    by_kubectl(api, ns, group, {"spec": {"bars": [{"name": "one", "age": 3}]}})


def test_extra_properties(api, ns, crd):
    """[sig-api-machinery] FieldValidation should create/apply an invalid CR with extra properties for CRD with
    validation schema"""
    group, _ = crd(schema=BARS)
    said = by_kubectl(api, ns, group, {"extra": 1, "spec": {"bars": [{"name": "one", "more": 3}]}}, ok=False)
    assert 'unknown field "extra"' in said
    assert 'unknown field "spec.bars[0].more"' in said


def refused(api, method, path, text, *messages, **more):
    """Check that ``fieldValidation=Strict`` refuses the text with these messages, and ``Ignore`` accepts it."""
    query = "&force=true&fieldManager=conf" if "apply" in more.get("content", "") else ""
    status, answer = api.request(method, f"{path}?fieldValidation=Strict{query}", text, **more)
    assert status in (400, 422), f"{method} {text}: {status} {json.dumps(answer)[:500]}"
    assert all(m in answer["message"] for m in messages), f"{method} {text}: {status} {json.dumps(answer)[:500]}"
    api.ok(method, f"{path}?fieldValidation=Ignore&dryRun=All{query}", text, **more)


def test_duplicates_in_custom_resource(api, ns, crd):
    """[sig-api-machinery] FieldValidation should detect duplicates in a CR when preserving unknown fields"""
    group, _ = crd(schema={"type": "object", "properties": {"spec": ANYTHING}})
    path = f"/apis/{group}/v1/namespaces/{ns}/things"
    head = f'"apiVersion": "{group}/v1", "kind": "Thing", "metadata": {{"name": "one"}}'
    refused(api, "POST", path, f'{{{head}, "spec": {{"a": 1, "a": 2}}}}', 'duplicate field "spec.a"')
    refused(
        api, "PATCH", f"{path}/one", f'{{{head}, "spec": {{"a": 1, "a": 2}}}}', content="application/apply-patch+yaml"
    )


DEPLOYMENT = """{
  "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "one"%s},
  "spec": {%s "replicas": 0, "selector": {"matchLabels": {"a": "b"}},
    "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "x"}]}}}
}"""


def test_typed(api, ns):
    """[sig-api-machinery] FieldValidation should detect unknown and duplicate fields of a typed object"""
    path = f"/apis/apps/v1/namespaces/{ns}/deployments"
    text = DEPLOYMENT % ("", '"unknown1": 1, "unknown2": 2, "paused": true, "paused": false,')
    refused(
        api,
        "POST",
        path,
        text,
        'unknown field "spec.unknown1"',
        'unknown field "spec.unknown2"',
        'duplicate field "spec.paused"',
    )
    api.ok("POST", path, DEPLOYMENT % ("", ""))
    refused(api, "PUT", f"{path}/one", text, 'unknown field "spec.unknown1"', 'duplicate field "spec.paused"')
    refused(
        api,
        "PATCH",
        f"{path}/one",
        '{"spec": {"unknown1": 1, "paused": true, "paused": false}}',
        'unknown field "spec.unknown1"',
        'duplicate field "spec.paused"',
        **MERGE,
    )
    refused(
        api,
        "PATCH",
        f"{path}/one",
        DEPLOYMENT % ("", '"paused": true, "paused": false,'),
        "paused",
        content="application/apply-patch+yaml",
    )


def test_unknown_metadata(api, ns, crd):
    """[sig-api-machinery] FieldValidation should detect unknown metadata fields in both the root and embedded object
    of a CR"""
    inner = {"type": "object", "x-kubernetes-embedded-resource": True, "x-kubernetes-preserve-unknown-fields": True}
    group, _ = crd(
        schema={"type": "object", "properties": {"spec": {"type": "object", "properties": {"template": inner}}}}
    )
    template = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "in", "unknownSub": 1}}
    text = json.dumps(
        {
            "apiVersion": f"{group}/v1",
            "kind": "Thing",
            "metadata": {"name": "one", "unknownMeta": 1},
            "spec": {"template": template},
        }
    )
    refused(
        api,
        "POST",
        f"/apis/{group}/v1/namespaces/{ns}/things",
        text,
        'unknown field "metadata.unknownMeta"',
        'unknown field "spec.template.metadata.unknownSub"',
    )


def test_typed_unknown_metadata(api, ns):
    """[sig-api-machinery] FieldValidation should detect unknown metadata fields of a typed object"""
    text = DEPLOYMENT % (', "unknownMeta": 1', "")
    refused(api, "POST", f"/apis/apps/v1/namespaces/{ns}/deployments", text, 'unknown field "metadata.unknownMeta"')
