"""The comparison finds each sort of difference, and ignores only what servers choose for themselves."""

from unittest.mock import Mock

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.runtime_pb2 import Unknown
from tests.api_diff import data, wire
from tests.api_diff.comparison import Aspect, compare
from tests.api_diff.recording import Recorder, Replay
from tests.api_diff.report import with_results
from tests.api_diff.results import Case, Results
from tests.api_diff.servers import NO_ANSWER, Answer, Endpoint, SetUpError
from tests.api_diff.values import ABSENT, changed

pytestmark = pytest.mark.quick

OWNER = {"manager": "alice", "operation": "Update", "time": "1", "fieldsV1": {"f:spec": {"f:type": {}}}}
SERVICE = {
    "kind": "Service",
    "metadata": {"name": "web", "uid": "1", "resourceVersion": "1", "generation": 1, "managedFields": [OWNER]},
    "spec": {"clusterIP": "10.0.0.1", "type": "ClusterIP", "selector": {"app": ""}, "ports": [{"port": 80}]},
}
CASE = Case("create", "Service", "web: a change", ("spec",), ())
CREATED = Answer(201, SERVICE)


def refusal(code=422, reason="Invalid", causes=(("spec.type", "FieldValueInvalid"),), kind="Service"):
    details = {"kind": kind, "causes": [{"field": path, "reason": why} for path, why in causes]}
    return Answer(code, {"reason": reason, "details": details})


def created(place, value):
    return Answer(201, changed(SERVICE, place, value))


def differences(theirs, ours):
    return [(found.aspect, found.name, found.path) for found in compare(theirs, ours, ("spec",))[1]]


@pytest.mark.parametrize(
    ("ours", "difference"),
    [
        (refusal(), (Aspect.VERDICT, "too strict", "spec.type")),
        (Answer(200, SERVICE), (Aspect.STATUS, "200 instead of 201", "spec")),
        (created(("spec", "ports", 0, "port"), 81), (Aspect.OBJECT, "other value", "spec.ports[].port")),
        (created(("spec", "ports"), []), (Aspect.OBJECT, "other value", "spec.ports")),
        (created(("spec", "clusterIP"), "None"), (Aspect.OBJECT, "other value", "spec.clusterIP")),
        (created(("metadata", "uid"), ABSENT), (Aspect.OBJECT, "other value", "metadata.uid")),
        (created(("spec", "selector", "app"), ABSENT), (Aspect.OBJECT, "other value", "spec.selector.app")),
        (created(("status",), {}), (Aspect.OBJECT, "empty or absent", "status")),
        (created(("kind",), "Status"), (Aspect.OBJECT, "other kind", "kind")),
        (created(("metadata", "generation"), 2), (Aspect.GENERATION, "generation", "metadata.generation")),
        (created(("metadata", "managedFields"), ABSENT), (Aspect.OWNERS, "owners not recorded", "")),
        (created(("metadata", "managedFields", 0, "fieldsV1"), {}), (Aspect.OWNERS, "owner missing", "spec.type")),
        (Answer(201, SERVICE, ("spec.type: old",)), (Aspect.WARNINGS, "warning extra", "spec.type")),
    ],
)
def test_a_difference_from_an_accepted_request_is_found(ours, difference):
    assert differences(CREATED, ours) == [difference]


@pytest.mark.parametrize(
    ("ours", "difference"),
    [
        (CREATED, (Aspect.VERDICT, "too lax", "spec.type")),
        (refusal(400), (Aspect.STATUS, "400 instead of 422", "spec")),
        (refusal(reason="Other"), (Aspect.STATUS, "422 instead of 422", "spec")),
        (refusal(causes=()), (Aspect.CAUSE_PATHS, "cause missing", "spec.type")),
        (refusal(causes=[("spec", "FieldValueInvalid")]), (Aspect.CAUSE_PATHS, "other path", "spec.type")),
        (refusal(causes=[("spec.type", "FieldValueRequired")]), (Aspect.CAUSE_TYPES, "other type", "spec.type")),
        (refusal(kind="services"), (Aspect.DETAILS, "other details of 422", "kind")),
    ],
)
def test_a_difference_from_a_refusal_is_found(ours, difference):
    assert differences(refusal(), ours) == [difference]


@pytest.mark.parametrize(
    "place",
    [
        ("metadata", "uid"),
        ("metadata", "resourceVersion"),
        ("metadata", "managedFields", 0, "time"),
        ("spec", "clusterIP"),
    ],
)
def test_values_that_each_server_chooses_may_differ(place):
    assert differences(CREATED, created(place, "2")) == []


@pytest.mark.parametrize(
    ("kind", "field", "is_by_chance"),
    [("StatefulSet", "name", True), ("StatefulSet", "configMap.name", False), ("Deployment", "name", False)],
)
def test_only_the_volumes_of_claim_templates_may_be_refused_at_another_index(kind, field, is_by_chance):
    first, second = (
        refusal(causes=[(f"spec.template.spec.volumes[{index}].{field}", "FieldValueRequired")], kind=kind)
        for index in (0, 1)
    )
    assert (differences(first, second) == []) == is_by_chance


def test_json_in_place_of_protobuf_is_a_difference():
    assert differences(Answer(201, {}, protobuf=b"k8s\0"), CREATED) == [(Aspect.STATUS, "JSON instead of protobuf", "")]


@pytest.mark.parametrize("code", [500, NO_ANSWER])
def test_a_server_error_fails_the_run_even_if_the_reference_has_it_too(code):
    results = Results()
    results.add(CASE, (Answer(code, {}), Answer(code, {})))
    assert results.server_errors == 1
    assert results.groups


@pytest.mark.parametrize(
    ("entry", "columns"),
    [
        ({"deliberate": "text", "reason": "text"}, "1 | 0 | 0"),
        ({"gap": "text"}, "0 | 1 | 0"),
    ],
)
def test_a_listed_difference_counts_as_disagreement_but_does_not_fail_the_run(monkeypatch, entry, columns):
    monkeypatch.setattr(data, "expected", lambda: [data.read_entry({**entry, "name": "400 instead of 422"})])
    results = Results()
    results.add(CASE, (refusal(), refusal(400)))
    results.add(CASE, (refusal(), refusal()))
    page = with_results("<!-- begin: written by make api-diff -->\n<!-- end -->", results, "v1")
    assert f"| code and reason | 2 | 50.00 % | {columns} |" in page
    assert not results.groups


def test_a_difference_of_the_sample_is_reported_once_but_counted_for_each_case():
    results, answers = Results(), (CREATED, created(("spec", "type"), "NodePort"))
    results.add(CASE, answers, results.add(CASE, answers))
    assert [len(group.examples) for group in results.groups.values()] == [1]
    assert results.figures["create", Aspect.OBJECT] == {"different": 2}


def test_the_report_replaces_only_its_block_and_does_not_round_up():
    results = Results()
    results.figures["create", Aspect.VERDICT].update(same=99_999, different=1)
    page = with_results("before\n<!-- begin: written by make api-diff -->\nold\n<!-- end -->\nafter\n", results, "v1")
    assert "| accepted or refused: creates | 100,000 | 99.99 % | 0 | 0 | 1 |" in page
    assert page.startswith("before\n")
    assert page.endswith("<!-- end -->\nafter\n")
    assert "old" not in page


def test_a_replay_repeats_the_answers_in_order_and_refuses_other_requests(tmp_path):
    answers = [Answer(201, {}, ("careful",), b"k8s\0"), refusal(409)]
    recorder = Recorder(Mock(Endpoint, finish=iter(answers).__next__))
    assert [recorder.send("POST", "/services", SERVICE) for _ in answers] == answers
    recorder.save(tmp_path / "answers")
    replay = Replay(tmp_path / "answers")
    with pytest.raises(SetUpError, match="no answer to POST /services"):
        replay.send("POST", "/services", b"another body")
    assert [replay.send("POST", "/services", SERVICE) for _ in answers] == answers


def test_a_field_of_an_encoded_object_is_left_out_or_emptied():
    service = Service(spec={"ports": [{"port": 80}, {"port": 443}]})
    envelope = b"k8s\0" + Unknown(raw=service.SerializeToString()).SerializeToString()
    edited = {
        (mistake, place): Service.FromString(Unknown.FromString(body[4:]).raw)
        for mistake, place, body in wire.omissions(envelope, Service.DESCRIPTOR)
    }
    assert edited["removed", ("spec", "ports", 0)] == Service(spec={"ports": [{"port": 443}]})
    assert edited["empty", ("spec", "ports", 1, "port")] == Service(spec={"ports": [{"port": 80}, {"port": 0}]})


def test_a_warning_is_beyond_the_limit_only_if_the_answer_that_lacks_it_is_full():
    full, other = Answer(201, SERVICE, ("spec.a: " + "x" * 4_096,)), Answer(201, SERVICE, ("spec.b: old",))
    assert differences(full, other) == [
        (Aspect.WARNINGS, "warning missing", "spec.a"),
        (Aspect.WARNINGS, "warning beyond the limit", "spec.b"),
    ]


@pytest.mark.parametrize(
    ("kind", "marks", "finalizers", "is_equal"),
    [
        ("Namespace", {"deletionTimestamp": "1"}, ["b", "a"], True),
        ("Namespace", {"deletionTimestamp": "1"}, ["c", "a"], False),
        ("Namespace", {}, ["b", "a"], False),
        ("Service", {"deletionTimestamp": "1"}, ["b", "a"], False),
    ],
)
def test_the_order_of_finalizers_is_ignored_only_in_a_deleted_namespace(kind, marks, finalizers, is_equal):
    answers = (
        Answer(200, {"kind": kind, "metadata": {**marks, "finalizers": one}}) for one in (["a", "b"], finalizers)
    )
    assert (differences(*answers) == []) == is_equal


@pytest.mark.parametrize("patterns", [{"path": "^spec$"}, {"name": "too lax|cause missing"}])
def test_a_gap_may_not_cover_a_request_that_only_quarterdeck_accepts(patterns):
    with pytest.raises(ValueError, match="refuse what Kubernetes refuses"):
        data.read_entry({"gap": "text", **patterns})
