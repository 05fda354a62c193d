"""The list of plugins alone decides which pods are alike, and which changes of a node matter."""

from __future__ import annotations

from enum import Enum

import pytest

from controlplane.base.rand import SeededRand
from controlplane.scheduler import plan as planning
from controlplane.scheduler import table as tables
from controlplane.scheduler.plugins import PLUGINS
from controlplane.scheduler.plugins.base import Plugin, PluginInput
from controlplane.scheduler.plugins.capacity import NodeLoad
from controlplane.scheduler.table import NodeChange
from tests.unit.scheduler.objects import candidates, node, pod, table


class Kernel(Enum):
    NEW = "6"


class NeedsNewKernel(Plugin):
    """A rule on fields of pods and nodes that no other plugin reads."""

    @staticmethod
    def pod_key(pod):
        return pod.spec.hostname == "modern" or None

    @staticmethod
    def node_facts(node):
        return [Kernel.NEW] if node.status.nodeInfo.kernelVersion == "6" else []

    def filter(self, nodes):
        yield "node(s) have an old kernel", nodes & ~self.snapshot.having(Kernel.NEW)


def test_a_new_plugin_needs_only_an_entry_in_the_list(monkeypatch):
    for module in (planning, tables):
        monkeypatch.setattr(module, "PLUGINS", (NeedsNewKernel, *PLUGINS))
    plain, modern, machine = pod("plain"), pod("modern"), node("a")
    modern.spec.hostname = "modern"
    nodes = table(machine)

    def plan():
        return planning.plan(nodes.snapshot(), candidates(plain, modern), SeededRand(1))

    assert [one.message for one in plan().failures] == ["0/1 nodes are available: 1 node(s) have an old kernel."]
    machine.status.nodeInfo.kernelVersion = "6"
    assert nodes.set_node(machine) is NodeChange.MAY_HAVE_ROOM
    assert len(plan().placements) == 2


def test_plugins_that_read_only_nodes_come_first_and_the_load_comes_last():
    reads_pods = [plugin.reads is not PluginInput.NODE for plugin in PLUGINS]
    assert reads_pods == sorted(reads_pods)
    assert PLUGINS[-1] is NodeLoad


TAINT = (("k", "v", "NoSchedule"),)


@pytest.mark.parametrize(
    ("before", "after", "change"),
    [
        ({}, {}, NodeChange.NONE),
        ({}, {"ready": False}, NodeChange.NO_MORE_ROOM),
        ({}, {"unschedulable": True, "taints": TAINT}, NodeChange.NO_MORE_ROOM),
        ({"ready": False}, {}, NodeChange.MAY_HAVE_ROOM),
        ({"ready": False, "taints": TAINT}, {"ready": False}, NodeChange.MAY_HAVE_ROOM),
        ({}, {"ready": False, "labels": {"zone": "b"}}, NodeChange.MAY_HAVE_ROOM),
        ({}, {"cpu": "8"}, NodeChange.MAY_HAVE_ROOM),
    ],
)
def test_a_change_of_a_node_is_classified_by_what_the_plugins_see(before, after, change):
    nodes, changed = table(node("a", **before)), node("a", **after)
    changed.status.conditions[0].lastHeartbeatTime.seconds = 1
    assert nodes.set_node(changed) is change
