"""Validation of the reviews that ask whether a user may do something."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from controlplane.kube.encoding.answers import answer_json
from controlplane.kube.errors import ApiError
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key, check_label_value
from controlplane.kube.selector_text import parse_label_selector
from controlplane.pb.k8s.authorization_v1_pb2 import (
    FieldSelectorAttributes,
    LabelSelectorAttributes,
    LocalSubjectAccessReview,
    SelfSubjectAccessReview,
    SubjectAccessReview,
)

__all__ = ["AccessReview", "unreadable_selectors", "validate_access_review"]

AccessReview = LocalSubjectAccessReview | SelfSubjectAccessReview | SubjectAccessReview

#: The metadata that a client may send. The server removes all of it but the namespace and the managed fields.
_IGNORED_METADATA: Final = frozenset(
    {
        "creationTimestamp",
        "deletionGracePeriodSeconds",
        "deletionTimestamp",
        "managedFields",
        "namespace",
        "selfLink",
        "uid",
    }
)


def validate_access_review(review: AccessReview, faults: FieldErrors) -> None:
    spec = review.spec
    if answer_json(review.metadata).keys() - _IGNORED_METADATA:
        faults.invalid("metadata", "<value omitted>", "must be empty")
    is_resource, is_url = spec.HasField("resourceAttributes"), spec.HasField("nonResourceAttributes")
    if is_resource == is_url:
        why = "exactly one of nonResourceAttributes or resourceAttributes must be specified"
        faults.invalid("spec", "<value omitted>", why)
    if not isinstance(review, SelfSubjectAccessReview) and not (review.spec.user or review.spec.groups):
        faults.invalid("spec.user", "", "at least one of user or group must be specified")
    resource, path = spec.resourceAttributes, "spec.resourceAttributes"
    if resource.HasField("fieldSelector"):
        _selector(resource.fieldSelector, f"{path}.fieldSelector", faults)
    if resource.HasField("labelSelector"):
        _selector(resource.labelSelector, f"{path}.labelSelector", faults)
    if isinstance(review, LocalSubjectAccessReview):
        if is_resource and resource.namespace != review.metadata.namespace:
            faults.invalid(f"{path}.namespace", resource.namespace, "must match metadata.namespace")
        if is_url:
            faults.invalid("spec.nonResourceAttributes", "<value omitted>", "disallowed on this kind of request")


def _selector(selector: FieldSelectorAttributes | LabelSelectorAttributes, path: str, faults: FieldErrors) -> None:
    """Validate a selector. Unknown operators are allowed, because a newer client may know more of them."""
    if selector.rawSelector and selector.requirements:
        faults.invalid(f"{path}.rawSelector", selector.rawSelector, "may not be specified together with requirements")
    why = "requirements or rawSelector is required"
    faults.present(f"{path}.requirements", selector.rawSelector or selector.requirements, why)
    for index in range(len(selector.requirements)):
        at, requirement = f"{path}.requirements[{index}]", selector.requirements[index]
        if requirement.operator in ("In", "NotIn"):
            faults.present(f"{at}.values", requirement.values, "must be specified when `operator` is 'In' or 'NotIn'")
        elif requirement.operator in ("Exists", "DoesNotExist") and requirement.values:
            faults.forbidden(f"{at}.values", "may not be specified when `operator` is 'Exists' or 'DoesNotExist'")
        if isinstance(selector, FieldSelectorAttributes):
            faults.present(f"{at}.key", requirement.key)
            continue
        faults.check(f"{at}.key", requirement.key, check_label_key(requirement.key))
        for number, value in enumerate(requirement.values):
            faults.check(f"{at}.values[{number}]", value, check_label_value(value))


def unreadable_selectors(review: AccessReview) -> Iterator[str]:
    """Yield a note for each selector of a valid review that no request could have. Authorizers ignore it."""
    fields, labels = review.spec.resourceAttributes.fieldSelector, review.spec.resourceAttributes.labelSelector
    is_equality = all(one.operator in ("In", "NotIn") and len(one.values) == 1 for one in fields.requirements)
    if not is_equality or not all("=" in term for term in fields.rawSelector.split(",") if term):
        yield "spec.resourceAttributes.fieldSelector ignored due to parse error"
    is_known = all(one.operator in ("In", "NotIn", "Exists", "DoesNotExist") for one in labels.requirements)
    try:
        parse_label_selector(labels.rawSelector)
    except ApiError:
        is_known = False
    if not is_known:
        yield "spec.resourceAttributes.labelSelector ignored due to parse error"
