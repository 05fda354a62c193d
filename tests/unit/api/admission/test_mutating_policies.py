"""MutatingAdmissionPolicies: how their mutations change objects, in which order, and which policies are refused."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.codec import as_answered
from controlplane.kube.errors import ApiError
from tests.unit.api.admission.admission_policies_support import MAPS, VERSION, bound, config_map, refused
from tests.unit.api.admission.admission_policies_support import binding as validating_binding
from tests.unit.api.admission.admission_policies_support import policy as validating_policy
from tests.unit.api.admission.admission_support import Hooks, patch, rule
from tests.unit.api.extensions.conversion_support import GROUP, V1, Things, definition, thing
from tests.unit.api.support import Cluster, pod
from tests.unit.rest.server_support import DEPLOYMENTS, WEB, Site

Json = dict[str, Any]
PODS = [{**MAPS, "resources": ["pods"], "operations": ["CREATE"]}]
DENIED = "policy 'p' with binding 'p' denied request: "


def mutation(expression: str) -> Json:
    if expression.lstrip().startswith("Object"):
        return {"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}}
    return {"patchType": "JSONPatch", "jsonPatch": {"expression": expression}}


def policy(*expressions: str, name: str = "p", rules: list[Json] | None = None, **spec: Any) -> Json:
    mutations = [mutation(one) for one in expressions]
    said = {
        "matchConstraints": {"resourceRules": rules or [MAPS]},
        "reinvocationPolicy": "Never",
        "mutations": mutations,
    }
    return {"apiVersion": VERSION, "kind": "MutatingAdmissionPolicy", "metadata": {"name": name}, "spec": said | spec}


def binding(name: str = "p", **spec: Any) -> Json:
    return {
        "apiVersion": VERSION,
        "kind": "MutatingAdmissionPolicyBinding",
        "metadata": {"name": name},
        "spec": {"policyName": name, **spec},
    }


def appending(letter: str) -> str:
    return f"Object{{data: {{'x': object.data.x + '{letter}'}}}}"


async def data(cluster: Cluster, **given: str) -> dict[str, str]:
    """Write a ConfigMap and return its stored data."""
    await cluster.apply(config_map(**given))
    return dict((await cluster.get("configmaps", "c")).data)


@pytest.mark.parametrize(
    ("expression", "wanted"),
    [
        ("Object{data: {'y': object.data.x + '!'}}", {"x": "1", "y": "1!"}),
        ("Object{}", {"x": "1"}),
        ("Object{data: Object.data{?y: object.data.?none, ?z: object.data.?x,}}", {"x": "1", "z": "1"}),
        ("Object{data: {'y': Object.spec{a: 'b'}.a}}", {"x": "1", "y": "b"}),
        ("[JSONPatch{op: 'move', from: '/data/x', path: '/data/y'}]", {"y": "1"}),
        ("[JSONPatch{op: 'replace', path: '/data', value: Object.data{y: '2'}}]", {"y": "2"}),
        ("['a', 'b'].map(k, JSONPatch{op: 'add', path: '/data/' + k, value: k})", {"x": "1", "a": "a", "b": "b"}),
        ("has(object.data.y) ? [JSONPatch{op: 'remove', path: '/data/y'}] : []", {"x": "1"}),
        ("[]", {"x": "1"}),
        ("[JSONPatch{op: 'remove', path: '/data/x'}, JSONPatch{op: 'test', path: '/kind', value: 'Pod'}]", {"x": "1"}),
    ],
)
async def test_a_mutation_changes_the_stored_object(cluster: Cluster, expression: str, wanted: Json) -> None:
    await bound(cluster, policy(expression), binding())
    assert await data(cluster, x="1") == wanted


async def test_keys_are_escaped_and_bytes_become_base64(cluster: Cluster) -> None:
    label = "[JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a.b/c'), value: 'd'}]"
    await bound(cluster, policy(label, "Object{binaryData: {'raw': b'\\xff'}}"), binding())
    made = (await cluster.apply(config_map(labels={"a": "b"}))).object.config_map
    assert (made.metadata.labels, made.binaryData) == ({"a": "b", "a.b/c": "d"}, {"raw": b"\xff"})


async def test_list_items_are_merged_by_their_keys_and_get_defaults(cluster: Cluster) -> None:
    containers = """Object{spec: Object.spec{containers: [
        Object.spec.containers{name: 'main', env: [Object.spec.containers.env{name: 'A', value: 'b'}]},
        Object.spec.containers{name: 'proxy', image: 'proxy:1'}]}}"""
    seen = "Object{metadata: Object.metadata{labels: {'pull': object.spec.containers[1].imagePullPolicy}}}"
    await bound(cluster, policy(containers, seen, rules=PODS), binding())
    made = await cluster.create(pod("web"))
    assert [(one.name, one.image, len(one.env)) for one in made.spec.containers] == [
        ("main", "host", 1),
        ("proxy", "proxy:1", 0),
    ]
    assert made.metadata.labels == {"pull": "IfNotPresent"}


async def test_an_injected_container_gets_the_token_and_the_default_resources(cluster: Cluster) -> None:
    limits = {"limits": [{"type": "Container", "max": {"cpu": "1"}}]}
    await cluster.apply({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "small"}, "spec": limits})
    inject = "Object{spec: Object.spec{containers: [Object.spec.containers{name: 'proxy', image: 'proxy:1'}]}}"
    await bound(cluster, policy(inject, rules=PODS), binding())
    spec = as_answered(await cluster.create(pod("web")))["spec"]
    (token,) = spec["volumes"]
    assert [one["volumeMounts"][0]["name"] for one in spec["containers"]] == [token["name"]] * 2
    assert [one["resources"]["limits"] for one in spec["containers"]] == [{"cpu": "1"}] * 2


async def test_mutations_see_parameters_variables_and_the_request(cluster: Cluster) -> None:
    for name in ("one", "two"):
        await cluster.apply(config_map(name, {"are": "params"}, add=name))
    variables = [{"name": "longer", "expression": "object.data.x + ' ' + params.data.add"}]
    place = "Object{data: {'x': variables.longer, 'at': request.operation + ' ' + namespaceObject.metadata.name}}"
    made = policy("Object{data: {'x': variables.longer}}", place, variables=variables)
    made["spec"]["paramKind"] = {"apiVersion": "v1", "kind": "ConfigMap"}
    selected = {"selector": {"matchLabels": {"are": "params"}}, "parameterNotFoundAction": "Deny"}
    await bound(cluster, made, binding(paramRef=selected))
    assert await data(cluster, x="1") == {"x": "1 one one two two", "at": "CREATE default"}


@pytest.mark.parametrize(
    ("made", "binds", "wanted"),
    [
        (policy(appending("!"), matchConditions=[{"name": "a", "expression": "object.data.x == '1'"}]), {}, "1!"),
        (policy(appending("!"), matchConditions=[{"name": "a", "expression": "oldObject != null"}]), {}, "1"),
        (policy(appending("!"), rules=PODS), {}, "1"),
        (policy(appending("!")), {"matchResources": {"objectSelector": {"matchLabels": {"a": "b"}}}}, "1"),
        (policy(appending("!")), {"policyName": "other"}, "1"),
    ],
)
async def test_a_policy_changes_only_matching_requests(cluster: Cluster, made: Json, binds: Json, wanted: str) -> None:
    await bound(cluster, made, binding(**binds))
    assert await data(cluster, x="1") == {"x": wanted}


async def test_policies_run_before_webhooks_and_both_run_again_if_needed(cluster: Cluster) -> None:
    again = policy(appending("a"), name="a", reinvocationPolicy="IfNeeded")
    await bound(cluster, policy(appending("b"), name="b"), binding("b"), again, binding("a"))
    assert await data(cluster, x="") == {"x": "aba"}
    await cluster.delete("configmaps", "c")
    hooks = Hooks(cluster.api.admission)
    append = lambda request: patch(("add", "/data/x", request["object"]["data"]["x"] + "w"))  # noqa: E731
    hooks.add("w", append, rule("configmaps"), mutates=True, reinvocationPolicy="IfNeeded")
    assert await data(cluster, x="") == {"x": "abwaw"}


async def test_validating_policies_see_the_result(cluster: Cluster) -> None:
    await bound(
        cluster, policy(appending("!")), binding(), validating_policy("object.data.x == '1!'"), validating_binding()
    )
    assert await data(cluster, x="1") == {"x": "1!"}


async def test_a_policy_changes_the_replicas_of_a_scale() -> None:
    async with Site() as site:
        await site.ask("POST", DEPLOYMENTS, WEB)
        rules = [rule("deployments/scale", operations="UPDATE")]
        await bound(site.cluster, policy("Object{spec: Object.spec{replicas: 5}}", rules=rules), binding())
        asked = {"spec": {"replicas": 9}}
        _, scale = await site.ask("PATCH", f"{DEPLOYMENTS}/web/scale", asked, "application/merge-patch+json")
        assert scale["spec"] == {"replicas": 5}
        assert (await site.ask("GET", f"{DEPLOYMENTS}/web"))[1]["spec"]["replicas"] == 5


async def test_a_deletion_is_not_mutated(cluster: Cluster) -> None:
    await cluster.apply(config_map(x="1"))
    await bound(cluster, policy(appending("!"), rules=[{**MAPS, "operations": ["*"]}]), binding())
    assert (await cluster.delete("configmaps", "c")).data == {"x": "1"}


async def test_a_policy_changes_a_custom_resource_in_the_version_that_it_names(cluster: Cluster) -> None:
    things = Things(cluster)
    await things.define(definition())
    rules = [rule("things", group=GROUP, version="v2", operations="CREATE")]
    await bound(cluster, policy("Object{spec: Object.spec{port: '80'}}", rules=rules), binding())
    await cluster.apply(thing("a", hostPort="h:1"))
    assert (await things.read(V1))["spec"] == {"hostPort": "h:80"}


async def test_a_policy_changes_an_autoscaler_in_the_version_that_it_names(cluster: Cluster) -> None:
    rules = [rule("horizontalpodautoscalers", version="v2", operations="CREATE")]
    halve = """[JSONPatch{op: 'replace', path: '/spec/metrics/0/resource/target/averageUtilization',
        value: object.spec.metrics[0].resource.target.averageUtilization / 2}]"""
    await bound(cluster, policy(halve, rules=rules), binding())
    spec = {
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"},
        "maxReplicas": 2,
        "targetCPUUtilizationPercentage": 60,
    }
    manifest = {"apiVersion": "autoscaling/v1", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a"}}
    made = await cluster.apply({**manifest, "spec": spec})
    assert as_answered(made.object.unstructured)["spec"]["targetCPUUtilizationPercentage"] == 30


TEN = "[0, 1, 2, 3, 4, 5, 6, 7, 8, 9]"
FAILURES = [
    ("Object{data: {'y': object.data.none}}", "resulted in error: no such key: none"),
    ("Object{metadata: Object.spec{}}", 'unexpected type name "Object.spec", expected "Object.metadata"'),
    ("Object{dta: {'y': '1'}}", ".dta: field not declared in schema"),
    ("Object{data: {'y': 1}}", "data"),
    ("Object{data: {1: 'y'}}", "must be strings"),
    ("Object{data: {'y': quantity('1')}}", "JSON cannot represent a value of type kubernetes.Quantity"),
    ("Object{metadata: Object.metadata{finalizers: ['a/b', 'a/b']}}", "duplicate entries for key"),
    ("Object{metadata: Object.metadata{managedFields: []}}", "atomic arrays, maps or structs: .metadata.managedFields"),
    ("[JSONPatch{op: 'remove', path: '/data/none'}]", "JSON Patch: "),
    ("[JSONPatch{op: 'shuffle', path: '/data'}]", "JSON Patch: "),
    ("[dyn(1)]", "JSON Patch: "),
    ("[JSONPatch{op: 'add', path: '/dta', value: 1}]", "unknown field"),
    ("[JSONPatch{op: 'add', path: '/metadata', value: 1}]", "metadata"),
    ("[JSONPatch{op: 'replace', path: '/kind', value: 'Secret'}]", "another apiVersion or kind"),
]


@pytest.mark.parametrize(("expression", "told"), FAILURES)
async def test_a_mutation_that_fails_denies_the_request(cluster: Cluster, expression: str, told: str) -> None:
    await bound(cluster, policy(expression), binding())
    with pytest.raises(ApiError) as error:
        await cluster.apply(config_map(x="1"))
    assert error.value.message.startswith(DENIED)
    assert told in error.value.message
    assert (error.value.http_code, error.value.reason) == (403, "Invalid")


async def test_mutations_that_fail_are_skipped_if_the_policy_ignores_failures(cluster: Cluster) -> None:
    failing = [expression for expression, _ in FAILURES]
    await bound(cluster, policy(appending("a"), *failing, appending("b"), failurePolicy="Ignore"), binding())
    assert await data(cluster, x="") == {"x": "ab"}


async def test_the_size_of_a_result_counts_as_cost(cluster: Cluster) -> None:
    """Each variable contains the previous one ten times, so the last one has a billion items."""
    variables = [{"name": "v0", "expression": TEN}]
    variables += [{"name": f"v{n + 1}", "expression": f"{TEN}.map(x, variables.v{n})"} for n in range(8)]
    await bound(cluster, policy("Object{data: variables.v8}", variables=variables), binding())
    assert (await refused(cluster, config_map())).endswith("actual cost limit exceeded")


async def test_missing_parameters_deny_the_request(cluster: Cluster) -> None:
    made = policy(appending("!"), paramKind={"apiVersion": "v1", "kind": "Secret"})
    await bound(cluster, made, binding(paramRef={"name": "none", "parameterNotFoundAction": "Deny"}))
    assert (await refused(cluster, config_map(x="1"))).startswith(f"{DENIED}failed to configure binding: no params")


async def test_a_policy_cannot_rename_an_object(cluster: Cluster) -> None:
    await bound(cluster, policy("Object{metadata: Object.metadata{name: 'other'}}"), binding())
    assert "metadata.name" in await refused(cluster, config_map())


@pytest.mark.parametrize(
    ("manifest", "told"),
    [
        (policy(), "spec.mutations: Required value"),
        (policy("Object{}", reinvocationPolicy=None), "spec.reinvocationPolicy: Required value"),
        (policy("Object{}", rules=[{**MAPS, "operations": ["DELETE"]}]), 'Unsupported value: "DELETE"'),
        (policy(mutations=[{"patchType": "Merge"}]), 'Unsupported value: "Merge"'),
        (policy(mutations=[{"patchType": "JSONPatch"}]), "must be specified when patchType is JSONPatch"),
        (policy(mutations=[{**mutation("[]"), **mutation("Object{}")}]), "jsonPatch: Invalid value"),
        (policy(" "), "jsonPatch.expression: Required value"),
        (policy("Object.spec{}"), "must evaluate to Object but got Object.spec"),
        (policy("JSONPatch{op: 'add'}"), "must evaluate to list(JSONPatch) but got JSONPatch"),
        (policy("[JSONPatch{opp: 'add'}]"), "undefined field 'opp'"),
        (policy("[JSONPatch{op: 1}]"), "expected type of field 'op' is 'string' but provided type is 'int'"),
        (policy("[Pod{}]"), "undeclared reference to 'Pod'"),
        (policy("Object{a: 1, a: 2}"), "repeated field 'a'"),
        (policy("Object{'a': 1}"), "expecting a field name"),
        (policy("Object{data: params.data}"), "undeclared reference to 'params'"),
        (validating_policy("Object{} == object"), "undeclared reference to 'Object'"),
        (binding(policyName=""), "spec.policyName: Required value"),
    ],
)
async def test_an_invalid_policy_or_binding_is_refused(cluster: Cluster, manifest: Json, told: str) -> None:
    assert told in await refused(cluster, manifest)
