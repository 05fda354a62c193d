"""ValidatingAdmissionPolicies: which writes they match, how their results are applied, and which policies are refused.

The messages are those of a kube-apiserver 1.34.
"""

from __future__ import annotations

import json
from typing import Any

import pytest

from controlplane.api.cel.program import CelError
from controlplane.api.extensions.admission_policy import conditions_of
from controlplane.api.request import AuthenticatedCaller
from controlplane.base.security.identity import ADMINS
from controlplane.kube.errors import ApiError
from controlplane.kube.users import UserInfo
from tests.unit.api.admission.admission_policies_support import (
    MAPS,
    VERSION,
    Json,
    binding,
    bound,
    config_map,
    policy,
    refused,
)
from tests.unit.api.support import Cluster

IS_ONE = "object.data.x == '1'"


DENIED = "configmaps \"c\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'b' denied request: "


async def test_a_write_that_fails_a_validation_is_denied(cluster: Cluster) -> None:
    await bound(cluster, policy(IS_ONE), binding())
    assert await refused(cluster, config_map(x="2")) == f"{DENIED}failed expression: {IS_ONE}"
    assert not await cluster.exists("configmaps", "c")
    assert await refused(cluster, config_map(x="1")) == ""
    assert await refused(cluster, config_map(x="3")) == f"{DENIED}failed expression: {IS_ONE}"
    no_data = f"{DENIED}expression '{IS_ONE}' resulted in error: no such key: x"
    assert await refused(cluster, config_map(y="1")) == no_data


@pytest.mark.parametrize(
    ("said", "wanted", "reason", "code"),
    [
        ({"message": "x must be 1"}, "x must be 1", "Invalid", 422),
        ({"messageExpression": "'x is ' + object.data.x", "reason": "Forbidden"}, "x is 2", "Forbidden", 403),
        ({"messageExpression": "string(object.data.z)", "message": "x must be 1"}, "x must be 1", "Invalid", 422),
    ],
)
async def test_a_validation_has_its_own_message_and_reason(
    cluster: Cluster, said: Json, wanted: str, reason: str, code: int
) -> None:
    await bound(cluster, policy({"expression": IS_ONE, **said}), binding())
    with pytest.raises(ApiError) as error:
        await cluster.apply(config_map(x="2"))
    assert (error.value.message, error.value.reason, error.value.http_code) == (DENIED + wanted, reason, code)


async def test_a_warning_lets_the_write_pass(cluster: Cluster) -> None:
    await bound(cluster, policy(IS_ONE), binding("Warn"))
    warning = f"Validation failed for ValidatingAdmissionPolicy 'p' with binding 'b': failed expression: {IS_ONE}"
    assert (await cluster.apply(config_map(x="2"))).warnings == [warning]


@pytest.mark.parametrize(
    ("made", "binds", "is_denied"),
    [
        (policy("false"), binding(), True),
        (policy("false"), binding(policyName="other"), False),
        (policy("false", rules=[{**MAPS, "operations": ["DELETE"]}]), binding(), False),
        (policy("false", rules=[{**MAPS, "resourceNames": ["d"]}]), binding(), False),
        (policy("false"), binding(matchResources={"objectSelector": {"matchLabels": {"a": "b"}}}), True),
        (policy("false"), binding(matchResources={"objectSelector": {"matchLabels": {"a": "c"}}}), False),
        (policy("false"), binding(matchResources={"excludeResourceRules": [MAPS]}), False),
        (policy("false"), binding(matchResources={"namespaceSelector": {"matchLabels": {"a": "b"}}}), False),
        (policy("false", matchConditions=[{"name": "y", "expression": "has(object.data.y)"}]), binding(), False),
        (policy("object.data.zz == '1'"), binding(), True),
        (policy("object.data.zz == '1'", failurePolicy="Ignore"), binding(), False),
        (policy("false", failurePolicy="Ignore"), binding(), True),
    ],
)
async def test_a_policy_applies_only_to_requests_that_match_both_it_and_its_binding(
    cluster: Cluster, made: Json, binds: Json, is_denied: bool
) -> None:
    await bound(cluster, made, binds)
    assert bool(await refused(cluster, config_map(labels={"a": "b"}, x="1"))) == is_denied


async def test_expressions_see_the_request_and_the_variables_of_the_policy(cluster: Cluster) -> None:
    variables = [
        {"name": "n", "expression": "int(object.data.x)"},
        {"name": "twice", "expression": "variables.n * 2"},
    ]
    seen = (
        "request.operation == 'CREATE' && request.namespace == 'default' && namespaceObject.metadata.name == 'default'"
    )
    told = {"expression": "variables.twice < 5", "messageExpression": "'%d is too much'.format([variables.twice])"}
    await bound(cluster, policy(seen, "oldObject == null", told, variables=variables), binding())
    assert await refused(cluster, config_map(x="3")) == f"{DENIED}6 is too much"
    assert "composited variable \"n\" fails to evaluate: type conversion error from 'string' to 'int'" in await refused(
        cluster, config_map(x="three")
    )
    assert await refused(cluster, config_map(x="2")) == ""


async def test_a_binding_supplies_parameters(cluster: Cluster) -> None:
    kind = {"apiVersion": "v1", "kind": "ConfigMap"}
    by_name = {"name": "limits", "parameterNotFoundAction": "Deny"}
    await cluster.apply(config_map("limits", {"are": "limits"}, most="5"))
    made = policy("int(object.data.x) <= int(params.data.most)", paramKind=kind)
    await bound(cluster, made, binding(paramRef=by_name))
    assert await refused(cluster, config_map(x="5")) == ""
    assert "failed expression: int(object.data.x)" in await refused(cluster, config_map(x="6"))
    by_label = {"selector": {"matchLabels": {"are": "limits"}}, "parameterNotFoundAction": "Deny"}
    await bound(cluster, binding(paramRef=by_label))
    assert "failed expression: int(object.data.x)" in await refused(cluster, config_map(x="6"))
    await bound(cluster, binding(paramRef={**by_name, "name": "none"}))
    missing = "failed to configure binding: no params found for policy binding with `Deny` parameterNotFoundAction"
    assert await refused(cluster, config_map(x="1")) == DENIED + missing
    await bound(cluster, binding(paramRef={**by_name, "name": "none", "parameterNotFoundAction": "Allow"}))
    assert await refused(cluster, config_map(x="6")) == ""


async def test_parameters_of_a_kind_that_is_not_served_deny_the_write(cluster: Cluster) -> None:
    kind = {"apiVersion": "no.io/v1", "kind": "Nope"}
    await bound(cluster, policy("params.x == 1", paramKind=kind), binding())
    why = "failed to configure policy: failed to find resource referenced by paramKind: 'no.io/v1, Kind=Nope'"
    assert (await refused(cluster, config_map())).endswith(f"ValidatingAdmissionPolicy 'p' denied request: {why}")


async def test_a_policy_that_runs_too_long_denies_only_its_own_write(cluster: Cluster) -> None:
    endless = "object.data.x.split('').all(a, object.data.x.split('').all(b, a == b))"
    await bound(cluster, policy(endless), binding())
    assert "operation cancelled: actual cost limit exceeded" in await refused(cluster, config_map(x="a" * 5_000))
    assert await refused(cluster, config_map(x="a")) == ""


async def test_policies_do_not_apply_to_policies(cluster: Cluster) -> None:
    everything = {"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": ["*"]}
    await bound(cluster, policy("false", rules=[everything]), binding())
    assert await refused(cluster, config_map()) != ""
    await cluster.delete("validatingadmissionpolicybindings", "b", namespace="")


@pytest.mark.parametrize(
    ("made", "wanted"),
    [
        (policy("1"), 'spec.validations[0].expression: Invalid value: "1": must evaluate to bool but got int'),
        (policy("request.foo == 1"), "undefined field 'foo'"),
        (policy("params.x == 1"), "undeclared reference to 'params'"),
        (policy("authorizer.group('').labelSelector('a')"), "undeclared reference to 'labelSelector'"),
        (policy(" "), "spec.validations[0].expression: Required value: expression is not specified"),
        (policy(), "spec.validations: Required value: validations or auditAnnotations must contain at least one item"),
        (policy("true", variables=[{"name": "a b", "expression": "1"}]), "must be a valid CEL identifier"),
        (policy("true", matchConditions=[{"name": "a", "expression": "zz"}]), "undeclared reference to 'zz'"),
        (policy("true", rules=[]), "spec.matchConstraints.resourceRules: Required value"),
        ({**policy("true"), "spec": None}, "spec.matchConstraints: Required value"),
        (policy("true", failurePolicy="No"), 'spec.failurePolicy: Unsupported value: "No"'),
        (policy("1 == 1 && " * 5_000 + "true"), "the expression takes too long to check"),
        (
            binding("No"),
            'spec.validationActions[0]: Unsupported value: "No": supported values: "Audit", "Deny", "Warn"',
        ),
        (binding(validationActions=["Deny", "Warn"]), "must not contain both Deny and Warn"),
        (binding(paramRef={"name": "a"}), "spec.paramRef.parameterNotFoundAction: Required value"),
    ],
)
async def test_an_invalid_policy_or_binding_is_refused(cluster: Cluster, made: Json, wanted: str) -> None:
    assert wanted in await refused(cluster, made)


def webhook(*conditions: str, **said: Any) -> Json:
    named = [{"name": f"c{number}", "expression": text} for number, text in enumerate(conditions)]
    entry = {
        "name": "a.example.com",
        "clientConfig": {"url": "https://127.0.0.1:1/x"},
        "rules": [MAPS],
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
        "matchConditions": named,
    }
    kind, meta = "ValidatingWebhookConfiguration", {"name": "w"}
    return {"apiVersion": VERSION, "kind": kind, "metadata": meta, "webhooks": [{**entry, **said}]}


async def test_a_webhook_is_asked_only_about_requests_for_which_its_conditions_hold(cluster: Cluster) -> None:
    asked = []

    async def call(_webhook: object, body: bytes) -> bytes:
        review = json.loads(body)
        asked.append(review["request"]["name"])
        response = {"uid": review["request"]["uid"], "allowed": True}
        return json.dumps({**review, "request": None, "response": response}).encode()

    cluster.api.admission.connect(call)  # type: ignore[arg-type]
    await bound(cluster, webhook("object.data.x == '1'", "request.operation == 'CREATE'"))
    assert await refused(cluster, config_map("a", x="1")) == ""
    assert await refused(cluster, config_map("b", x="2")) == ""
    assert await refused(cluster, config_map("a", x="1", y="2")) == ""
    assert asked == ["a"]
    why = "expression 'object.data.x == '1'' resulted in error: no such key: data"
    assert await refused(cluster, config_map("c")) == f'configmaps "c" is forbidden: {why}'
    await bound(cluster, webhook("object.data.x == '1'", failurePolicy="Ignore"))
    assert await refused(cluster, config_map("c")) == ""
    assert asked == ["a"]


async def test_a_webhook_with_a_missing_field_or_an_invalid_condition_is_refused(cluster: Cluster) -> None:
    for field in ("clientConfig", "admissionReviewVersions"):
        assert f"webhooks[0].{field}: Required value" in await refused(cluster, webhook("true", **{field: None}))
    at = "webhooks[0].matchConditions[0].expression: Invalid value"
    assert f'{at}: "1": must evaluate to bool but got int' in await refused(cluster, webhook("1"))
    assert "undeclared reference to 'zz'" in await refused(cluster, webhook("zz"))


async def test_expressions_can_query_the_authorizer(cluster: Cluster) -> None:
    may = "authorizer.requestResource.check('delete').allowed()"
    own = "authorizer.serviceAccount('default', 'builder').group('apps').resource('deployments').check('get').allowed()"
    await bound(cluster, policy({"expression": may, "message": "you may not delete it"}, f"!{own}"), binding())
    assert await refused(cluster, config_map()) == f"{DENIED}you may not delete it"
    cluster.api = cluster.api.acting_as(
        AuthenticatedCaller(UserInfo("anna", (ADMINS,)), limited=False, record="user anna")
    )
    assert await refused(cluster, config_map()) == ""


async def test_the_number_of_authorizer_queries_of_a_policy_is_limited(cluster: Cluster) -> None:
    many = "object.data.x.split('').all(a, !authorizer.group(a).resource(a).check('get').allowed())"
    await bound(cluster, policy(many), binding())
    letters = "".join(chr(number) for number in range(ord("A"), ord("A") + 51))
    assert await refused(cluster, config_map("d", x=letters[:50])) == ""
    assert "more than 50 authorization checks" in await refused(cluster, config_map(x=letters))


async def test_authorizer_queries_do_not_increase_the_cost_limit_of_a_policy(cluster: Cluster) -> None:
    """Each answer of the authorizer evaluates the expression again."""
    nine = "[1, 2, 3, 4, 5, 6, 7, 8, 9]"
    costly = f"{nine}.all(a, {nine}.all(b, {nine}.all(c, [1, 2, 3].all(d, a + b + c + d > 0))))"
    asks = " && ".join(f"!authorizer.group('{number}').resource('a').check('get').allowed()" for number in range(49))
    await bound(cluster, policy(costly, asks), binding())
    assert "actual cost limit exceeded" in await refused(cluster, config_map())
    await bound(cluster, policy(costly, "!authorizer.group('a').resource('a').check('get').allowed()"), binding())
    assert await refused(cluster, config_map()) == ""


def test_invalid_expressions_stored_by_an_older_release_are_compiled_only_once() -> None:
    with pytest.raises(CelError) as first:
        conditions_of(("zz",))
    with pytest.raises(CelError) as again:
        conditions_of(("zz",))
    assert again.value is first.value


async def test_a_malformed_policy_written_past_the_api_denies_the_requests_it_matches(cluster: Cluster) -> None:
    odd = policy("true", auditAnnotations=[{"key": "a"}])
    await cluster.put_raw(b"/registry/validatingadmissionpolicies/p", json.dumps(odd).encode())
    await bound(cluster, binding())
    said = await refused(cluster, config_map())
    assert said.startswith(f"{DENIED}failed to configure binding: the policy does not match its schema")
