"""An agent names its cluster while it has something to lose, also after a restart and on a full disk."""

from __future__ import annotations

import errno

import pytest

from controlplane.base.agent_state.lineage import agent_trace, release_agent
from node.layout import Layout
from node.link import lineage as module
from node.link.lineage import OwnLineage


@pytest.fixture
def layout(tmp_path):
    made = Layout(tmp_path)
    made.prepare()
    (made.persistent / "lost+found").mkdir()
    return made


@pytest.mark.parametrize("possession", ["pods/1234", "volumes/pvc-1"])
def test_a_restarted_agent_claims_its_lineage_only_with_a_pod_or_a_volume(layout, possession):
    assert agent_trace(layout.root) is None
    OwnLineage(layout).remember("first")
    assert agent_trace(layout.root) is not None
    assert OwnLineage(layout).claim() == ""
    (layout.root / possession).mkdir()
    assert OwnLineage(layout).claim() == "first"


def test_a_replica_that_names_no_lineage_does_not_erase_it_but_the_owner_can(layout):
    own = OwnLineage(layout)
    layout.make_pod("1234")
    own.remember("first")
    own.remember("")
    assert own.claim() == "first"
    release_agent(layout.root)
    assert own.claim() == ""


def test_a_full_disk_does_not_release_the_agent(layout, monkeypatch):
    def refuse(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(module, "write_atomic", refuse)
    own = OwnLineage(layout)
    layout.make_pod("1234")
    own.remember("first")
    assert own.claim() == "first"
