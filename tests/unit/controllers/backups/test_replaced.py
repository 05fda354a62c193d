"""When the directory that an order has replaced, or has made in vain, may be removed from its node."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.controllers.backups.replaced import ReplacedDirectories, history_after
from controlplane.kube.backups import RESTORE, OrderCause, RestoreOrder
from controlplane.kube.volume_history import HISTORY, ReplacedFiles, VolumeHistory, history_of
from tests.unit.controllers.backups.support import DAY_S, TermRig

pytestmark = pytest.mark.quick

#: The revision of an order that a restore of the objects has brought back.
REWOUND = {"revision": 1 - RESTORE_REVISIONS}


@pytest.mark.parametrize(
    ("change", "unused"),
    [({}, {"former": "home"}), ({"lost": True}, {}), (REWOUND, {}), ({"old_handle": "never saved"}, {})],
    ids=["saved", "lost", "rewound", "without a backup"],
)
async def test_the_old_directory_goes_only_if_the_order_has_saved_it(change: Any, unused: dict[str, str]) -> None:
    rig = TermRig()
    rig.add_backup("last", handle="former")
    await rig.sync()
    order = RestoreOrder("1", "v-last", old_node="home", old_handle="former", group={"v": "v-last"})
    assert history_after(rig.term, rig.volume, replace(order, **change)).unused == unused


@pytest.mark.parametrize(
    ("change", "unused"),
    [({}, {"v.copy-1": "other"}), (REWOUND, {}), ({"new_handle": "v.data-1"}, {})],
    ids=["new copy", "rewound", "undo"],
)
def test_a_failed_order_gives_up_only_a_directory_that_no_pod_has_used(change: Any, unused: dict[str, str]) -> None:
    rig = TermRig()
    order = RestoreOrder("1", node="other", new_handle="v.copy-1", error="failed")
    assert history_after(rig.term, rig.volume, replace(order, **change)).unused == unused


@pytest.mark.parametrize("obstacle", ["", "place unread", "history unpublished", "order", "another volume"])
async def test_an_unused_directory_is_removed_only_if_nothing_can_lead_back_to_it(obstacle: str) -> None:
    rig = TermRig()
    rig.agents.handles["home"] = {"present", "former"}
    rig.annotate(HISTORY, VolumeHistory(changed_ms=1, unused={"former": "home"}))
    if obstacle != "place unread":
        await rig.sync()
    if obstacle == "history unpublished":
        rig.annotate(HISTORY, replace(history_of(rig.volume), changed_ms=2))
    elif obstacle == "order":
        rig.annotate(RESTORE, RestoreOrder(step="restoring"))
    elif obstacle == "another volume":
        rig.add_volume("made by hand", "former")
    assert ReplacedDirectories(rig.term).removable("home") == ([] if obstacle else ["former"])


async def test_a_copy_of_a_cluster_removes_no_directory_by_a_rewound_history() -> None:
    rig = TermRig(cluster_id="the original")
    rig.agents.handles["home"] = {"present", "former"}
    rig.add_backup("last", cluster="the original")
    rig.place.catalogs["the original"].histories["v"] = VolumeHistory(changed_ms=2, handle="former")
    rig.annotate(HISTORY, VolumeHistory(changed_ms=1, unused={"former": "home"}))
    await rig.sync()
    assert ReplacedDirectories(rig.term).removable("home") == []


@pytest.mark.parametrize(
    ("days", "change", "is_listed", "unused"),
    [
        (7, {}, False, {"former": "home"}),
        (6, {}, True, {}),
        (7, {"cause": OrderCause.FAILOVER}, True, {}),
        (7, {"saved": False}, True, {}),
        (7, {"saved": False, "node": "deleted"}, False, {}),
    ],
    ids=["expired", "young", "loss not accepted", "unsaved", "unsaved on a node that may return"],
)
async def test_replaced_files_are_removed_only_after_a_week_and_with_a_complete_backup(
    days: int, change: Any, is_listed: bool, unused: dict[str, str]
) -> None:
    rig = TermRig()
    files = ReplacedFiles("1", time_ms=rig.clock.wall_ms(), node="home", handle="former", saved=True)
    rig.annotate(HISTORY, VolumeHistory(changed_ms=1, replaced=(replace(files, **change),)))
    await rig.sync()
    rig.clock.advance(days * DAY_S)
    await ReplacedDirectories(rig.term).advance(is_active=True)
    history = history_of(rig.volume)
    assert (bool(history.replaced), history.unused) == (is_listed, unused)


def test_no_history_counts_as_published_before_the_place_was_read() -> None:
    rig = TermRig(cluster_id="the original")
    assert not rig.catalog.is_published(rig.volume)
