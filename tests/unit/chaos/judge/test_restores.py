"""A live restore that raises may have been committed. The revisions in the history tell whether it was."""

from __future__ import annotations

import pytest

from chaos.history import History, Listing, WatchResponse
from chaos.judge.findings import Verdict
from chaos.judge.verdict import judge_history
from controlplane.base.limits import RESTORE_REVISIONS
from tests.unit.chaos.stories import Story, change_row

pytestmark = pytest.mark.quick
LOST = "no acknowledged write lost"


def failed_restore(story: Story, *, is_committed: bool) -> None:
    """Add a snapshot, three writes, a restore that raises, and three more writes."""
    kept = dict(story.rows)
    detail = {"snapshot_revision": story.revision, "snapshot_began_ns": story.now_ns}
    story.steady(2)
    began_ns = story.mark("fault", fault="restore-live").at_ns
    story.steady(1)
    if is_committed:
        story.rows = kept
        story.revision += RESTORE_REVISIONS
        story.segment += 1
        story.listings.append(Listing("relist", story.segment, story.revision, story.now_ns, list(kept.values())))
    story.mark("restore-unconfirmed", **detail, began_ns=began_ns)
    story.steady(3)


def story_of(*commits: bool) -> Story:
    story = Story()
    story.steady(3)
    for is_committed in commits:
        failed_restore(story, is_committed=is_committed)
    return story


def failures(history: History) -> list[str]:
    return [one.rule for one in judge_history(history).findings if one.verdict is Verdict.FAIL]


@pytest.mark.parametrize("commits", [(True,), (False,), (False, True), (True, False), (True, True)], ids=str)
def test_the_writes_that_an_unconfirmed_restore_gives_up_are_not_lost(commits: tuple[bool, ...]) -> None:
    """Regression: the judge reported all writes since the snapshot as lost."""
    assert failures(story_of(*commits).history()) == []


@pytest.mark.parametrize(
    ("is_committed", "write"),
    [(True, 0), (True, -1), (False, 4)],
    ids=["before the snapshot", "after the restore", "after the snapshot, without a commit"],
)
def test_a_real_loss_beside_an_unconfirmed_restore_fails(is_committed: bool, write: int) -> None:
    history = story_of(is_committed).history()
    change_row(history, history.of_kind("put")[write].key)
    assert LOST in failures(history)


def test_an_unconfirmed_restore_may_end_watches_with_its_compaction() -> None:
    story = story_of(True)
    history = story.history()
    relist = story.listings[-1]
    history.told += [
        WatchResponse("all", 1, 0, 10, created=True, prefix="/other/", start_revision=10),
        WatchResponse("all", 1, relist.at_ns, relist.revision, canceled=True, compact_revision=relist.revision),
    ]
    assert failures(history) == []
