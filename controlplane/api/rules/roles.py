"""Defaults and validation of roles and bindings. ``rbac`` decides what they allow."""

from __future__ import annotations

from collections.abc import Iterable

from controlplane.api.rules.rbac import GROUP, OPEN_BINDING
from controlplane.kube.encoding.presence import same
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_subdomain, check_path_segment
from controlplane.kube.validation import validate_label_selector
from controlplane.pb.k8s.rbac_v1_pb2 import ClusterRole, ClusterRoleBinding, PolicyRule, Role, RoleBinding, Subject

__all__ = ["fill_binding", "validate_binding", "validate_binding_update", "validate_cluster_role", "validate_role"]

_Binding = RoleBinding | ClusterRoleBinding


def validate_role(role: Role, faults: FieldErrors) -> None:
    _rules(role.rules, faults, namespaced=True)


def validate_cluster_role(role: ClusterRole, faults: FieldErrors) -> None:
    _rules(role.rules, faults, namespaced=False)
    if role.HasField("aggregationRule"):
        path, selectors = "aggregationRule.clusterRoleSelectors", role.aggregationRule.clusterRoleSelectors
        faults.present(path, selectors, "at least one clusterRoleSelector required if aggregationRule is non-nil")
        for index, selector in enumerate(selectors):
            before = len(faults.causes)
            validate_label_selector(selector, f"{path}[{index}]", faults)
            if len(faults.causes) > before:
                faults.invalid(f"{path}[{index}]", "<value omitted>", "invalid label selector")


def _rules(rules: Iterable[PolicyRule], faults: FieldErrors, *, namespaced: bool) -> None:
    for index, rule in enumerate(rules):
        at, urls = f"rules[{index}]", rule.nonResourceURLs[:]
        faults.present(f"{at}.verbs", rule.verbs, "verbs must contain at least one value")
        if not urls:
            faults.present(f"{at}.apiGroups", rule.apiGroups, "resource rules must supply at least one api group")
            faults.present(f"{at}.resources", rule.resources, "resource rules must supply at least one resource")
        elif namespaced:
            faults.invalid(f"{at}.nonResourceURLs", urls, "namespaced rules cannot apply to non-resource URLs")
        elif rule.apiGroups or rule.resources or rule.resourceNames:
            why = "rules cannot apply to both regular resources and non-resource URLs"
            faults.invalid(f"{at}.nonResourceURLs", urls, why)


def fill_binding(binding: _Binding) -> None:
    """Set the API group of the role, and of users and groups."""
    binding.roleRef.apiGroup = binding.roleRef.apiGroup or GROUP
    for subject in binding.subjects:
        if subject.kind in ("User", "Group") and not subject.apiGroup:
            subject.apiGroup = GROUP


def validate_binding(binding: _Binding, faults: FieldErrors) -> None:
    namespaced, role = isinstance(binding, RoleBinding), binding.roleRef
    if not namespaced and binding.metadata.name == OPEN_BINDING:
        why = "earlier releases made every user an administrator with this binding; choose another name"
        faults.forbidden("metadata.name", why)
    faults.one_of("roleRef.apiGroup", role.apiGroup, (GROUP,))
    faults.one_of("roleRef.kind", role.kind, ("Role", "ClusterRole") if namespaced else ("ClusterRole",))
    faults.required_name("roleRef.name", role.name, check_path_segment)
    for index, subject in enumerate(binding.subjects):
        _subject(subject, f"subjects[{index}]", faults, namespaced=namespaced)


def _subject(subject: Subject, path: str, faults: FieldErrors, *, namespaced: bool) -> None:
    if subject.kind == "ServiceAccount":
        faults.required_name(f"{path}.name", subject.name, check_name_subdomain)
        faults.one_of(f"{path}.apiGroup", subject.apiGroup, ("",))
        faults.present(f"{path}.namespace", namespaced or subject.namespace)
        return
    faults.present(f"{path}.name", subject.name)
    if subject.kind in ("User", "Group"):
        faults.one_of(f"{path}.apiGroup", subject.apiGroup, (GROUP,))
    else:
        faults.unsupported(f"{path}.kind", subject.kind, ("ServiceAccount", "User", "Group"))


def validate_binding_update(new: _Binding, old: _Binding, faults: FieldErrors) -> None:
    """The role of a binding is immutable. So a user who may only change the subjects cannot grant them another role."""
    role = new.roleRef
    old.roleRef.apiGroup = old.roleRef.apiGroup or GROUP  # earlier releases did not store it
    if not same(role, old.roleRef):
        faults.invalid(
            "roleRef", {"APIGroup": role.apiGroup, "Kind": role.kind, "Name": role.name}, "cannot change roleRef"
        )
