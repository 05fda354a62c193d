"""The samples cover the API, and the data files are well-formed."""

from collections import Counter

import pytest

from controlplane.api.registry import BUILT_IN
from tests.api_diff import data, report
from tests.api_diff.coverage import missing_fields, sent_objects
from tests.api_diff.sampling import written

pytestmark = pytest.mark.quick


def test_every_field_of_every_served_kind_is_in_a_sample():
    assert missing_fields(sent_objects()) == {}


def test_every_served_kind_is_checked_for_missing_fields():
    assert {f"{kind.api_version}/{kind.kind}" for kind in BUILT_IN} <= missing_fields([]).keys()


def test_missing_fields_are_found_in_lists_and_in_the_status():
    pod = {"apiVersion": "v1", "kind": "Pod", "spec": {"containers": [{"name": "app"}]}}
    missing = missing_fields([pod])["v1/Pod"]
    assert {"spec.containers[].image", "spec.volumes[].nfs.server", "status.podIP"} <= set(missing)
    assert "spec.containers[].name" not in missing


def test_samples_and_fixtures_of_one_kind_and_namespace_have_different_names():
    objects = [*(sample.obj for sample in written() if sample.is_storable), *data.fixtures()]
    names = Counter(
        (obj["apiVersion"], obj["kind"], obj["metadata"].get("namespace"), obj["metadata"]["name"]) for obj in objects
    )
    assert [name for name, count in names.items() if count > 1] == []


@pytest.mark.parametrize(
    ("entry", "error"),
    [
        ({"gap": "text", "reason": "text", "path": "spec"}, "only a deliberate"),
        ({"deliberate": "text", "path": "spec"}, "needs a reason"),
        ({"gap": "text", "deliberate": "text", "path": "spec"}, "exactly one of"),
        ({"gap": "", "path": "spec"}, "exactly one of"),
        ({"gap": "text", "path": "spec", "knid": "Pod"}, "unknown keys"),
        ({"gap": "text", "kind": "Pod", "mode": "create"}, "add a pattern"),
    ],
)
def test_malformed_entry_of_a_known_difference_is_refused(entry, error):
    with pytest.raises(ValueError, match=error):
        data.read_entry(entry)


def test_page_lists_every_known_difference_with_its_reason():
    page = "\n".join(report.blocks())
    assert [one.why for one in data.expected() if one.why not in page or one.reason not in page] == []
