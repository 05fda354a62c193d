"""Helpers that ``test_apps_sets`` shares with other test files."""

from tests.conformance.objects import is_ready


def nodes(at):
    """The names of the nodes that take pods."""
    return {
        n["metadata"]["name"]
        for n in at.api.ok("GET", "/api/v1/nodes")["items"]
        if is_ready(n) and not n["spec"].get("unschedulable") and not n["spec"].get("taints")
    }
