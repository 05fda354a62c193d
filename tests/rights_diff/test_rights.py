"""A part of the comparison of rights, with the recorded list of the requests that kube-apiserver allows."""

import subprocess
import sys
from pathlib import Path

import pytest

from controlplane.api.access.default_roles import DEFAULTS, ON_CALL
from controlplane.api.rules.rbac import Binding, RbacPolicy, RbacRole, parse_binding, parse_role
from controlplane.base.security.identity import USERS
from controlplane.envtest.first_objects import _roles_and_bindings
from controlplane.kube.users import UserInfo

pytestmark = pytest.mark.slow


def policy_of(*manifests):
    roles, bindings = [], []
    for one in manifests:
        meta = one["metadata"]
        if one["kind"].endswith("Role"):
            roles.append(parse_role(meta.get("namespace", ""), meta["name"], meta.get("labels", {}), one))
        else:
            bindings.append(parse_binding(meta.get("namespace", ""), meta["name"], one))
    return RbacPolicy(roles, bindings)


def unexplained(rules):
    """Leave out the rules that metrics-server adds, and those that are newer than the roles of envtest."""
    known = {"metrics.k8s.io", "events.k8s.io", "clustertrustbundles"}
    return [rule for rule in rules if known.isdisjoint(rule.groups | rule.resources)]


@pytest.mark.timeout(300)
def test_callers_may_do_nothing_that_kube_apiserver_refuses_unless_a_reason_is_listed():
    command = [sys.executable, "-m", "tests.rights_diff", "--replay", "--every=20"]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{done.stdout}{done.stderr}After a new kind, run `make rights-diff RECORD=1`."


def test_no_default_role_or_binding_grants_more_than_that_of_kubernetes():
    """The sample above may miss a single rule. envtest's roles are compared with kube-apiserver's elsewhere."""
    ours, theirs = policy_of(*DEFAULTS), policy_of(*_roles_and_bindings())
    for meta in (one["metadata"] for one in DEFAULTS if one["kind"].endswith("Role")):
        if meta["name"] == ON_CALL:
            continue  # Kubernetes has no such role, and no default binding refers to it
        name = (meta.get("namespace", ""), meta["name"])
        holder = RbacPolicy(
            [RbacRole("", "theirs", theirs.rules_of_role(*name) or ())],
            [Binding("", "b", "ClusterRole", "theirs", (("User", "u"),))],
        )
        more = holder.lacking(UserInfo("u"), "", ours.rules_of_role(*name))
        assert unexplained(more) == [], name
    for group in ("system:unauthenticated", "system:authenticated", "system:serviceaccounts", "system:nodes", USERS):
        user = UserInfo("u", (group,))
        assert unexplained(theirs.lacking(user, "", ours.rules_of(user, ""))) == [], group
