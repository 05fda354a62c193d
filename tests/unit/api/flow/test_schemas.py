"""Which FlowSchema a request matches, and how many seats each priority level gets."""

import pytest

from controlplane.api.flow.defaults import default_levels, default_schemas
from controlplane.api.flow.schemas import Configuration
from controlplane.api.registry import built_in
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.kube.users import Attributes, UserInfo, user_named
from controlplane.pb.k8s.flowcontrol_v1_pb2 import PriorityLevelConfiguration
from tests.unit.api.flow.support import ADMIN, GET, LIST, NOISY, POLITE, RENEW, read, schema, slowed_down

NODE = UserInfo("system:node:n1", ("system:nodes", "system:authenticated"))
ANONYMOUS = UserInfo("system:anonymous", ("system:unauthenticated",))
EVERYBODY = {"kind": "Group", "group": {"name": "*"}}


@pytest.mark.parametrize(
    ("user", "operation", "name"),
    [
        (ADMIN, LIST, "exempt"),
        (ANONYMOUS, Attributes("get", url="/readyz"), "probes"),
        (user_named("system:kube-scheduler"), RENEW, "system-leader-election"),
        (NODE, RENEW, "system-node-high"),
        (NODE, Attributes("patch", resource="nodes", subresource="status"), "system-node-high"),
        (NOISY, RENEW, "lease-renewals"),
        (NOISY, RENEW._replace(verb="list"), "service-accounts"),
        (NODE, GET, "system-nodes"),
        (user_named("system:kube-controller-manager"), LIST, "kube-controller-manager"),
        (user_named("system:serviceaccount:kube-system:dns"), LIST, "kube-system-service-accounts"),
        (user_named("ann"), LIST, "global-default"),
        (UserInfo("without groups"), LIST, "catch-all"),
    ],
)
def test_the_default_schemas_match_as_in_kubernetes(user, operation, name):
    assert Configuration().schema_for(user, operation).metadata.name == name


def test_the_default_levels_have_the_seats_of_a_kube_apiserver():
    seats = {name: limits.nominal_seats for name, limits in Configuration().levels.items() if not limits.is_exempt}
    assert seats == {
        "catch-all": 13, "global-default": 49, "leader-election": 25, "node-high": 98, "system": 74,
        "workload-high": 98, "workload-low": 245,
    }  # fmt: skip


@pytest.mark.parametrize("default", [*default_levels(), *default_schemas()], ids=lambda one: one.metadata.name)
def test_the_defaults_are_valid_and_complete(default):
    kind = built_in("flowcontrol.apiserver.k8s.io/v1", default.DESCRIPTOR.name)
    copy = type(default).FromString(default.SerializeToString())
    written = as_unstructured(copy, kind.api_version)
    obj = kind.from_wire(written)
    kind.default(obj)
    kind.check(obj)
    assert kind.to_wire(obj).fields == written.fields


def test_a_users_schema_matches_only_its_subject_and_not_its_lease_renewals():
    configuration = slowed_down(nominalConcurrencyShares=1)
    names = [configuration.schema_for(*one).metadata.name for one in ((NOISY, LIST), (POLITE, LIST), (NOISY, RENEW))]
    assert names == ["noisy", "service-accounts", "lease-renewals"]


def test_a_schema_without_its_level_is_skipped():
    configuration = Configuration([schema("mine", "missing", EVERYBODY)])
    assert configuration.schema_for(NOISY, LIST).metadata.name == "service-accounts"


@pytest.mark.parametrize(
    ("url", "matches"), [("/apis", True), ("/apis/apps", True), ("/apisx", False), ("/api", False)]
)
def test_a_url_matches_itself_and_the_paths_below_it(url, matches):
    rules = [{"verbs": ["get"], "nonResourceURLs": ["/apis"]}]
    configuration = Configuration([schema("mine", "system", EVERYBODY, nonResourceRules=rules)])
    assert (configuration.schema_for(NOISY, Attributes("get", url=url)).metadata.name == "mine") is matches


def test_a_stored_object_cannot_change_a_mandatory_one():
    limited = read(PriorityLevelConfiguration(), "exempt", {"type": "Limited"})
    configuration = Configuration([schema("exempt", "catch-all", EVERYBODY, precedence=1)], [limited])
    assert configuration.levels["exempt"].is_exempt
    assert configuration.levels["exempt"].uid == "uid-exempt"
    assert configuration.schema_for(NOISY, LIST).metadata.name == "service-accounts"
