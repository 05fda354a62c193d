"""The page about supported fields matches the code."""

from __future__ import annotations

from controlplane.pb.k8s.core_v1_pb2 import Pod
from tests.conformance.fields import fields_of, why_refused
from tests.conformance.page import PAGE, page


def test_the_page_is_what_the_code_says() -> None:
    """After a change of the served fields, run ``python -m tests.conformance.page``."""
    assert PAGE.read_text(encoding="utf-8") == page()


def test_fields_that_are_refused_are_found_by_trying_them() -> None:
    refused = {field.name: why for path, field in fields_of(Pod) if (why := why_refused(Pod, path, field))}
    assert refused["resourceClaims"].startswith("ResourceClaims are not served")
    assert "nodeSelector" not in refused
