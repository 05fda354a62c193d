"""Retention of backups: by number, hour, day and age. Every backup that is needed to restore a retained period is
kept."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from controlplane.base.errors import ConfigError
from controlplane.recovery.config import KeepRules, parse_age_s
from controlplane.recovery.names import SegmentName, SnapshotName
from controlplane.recovery.point_in_time import materialize
from controlplane.recovery.pruning import decide, prune
from tests.unit.recovery.support import Life

HOUR_MS = 3_600_000
NOW_MS = 1_000 * 24 * HOUR_MS
#: One snapshot every half hour for four days, oldest first.
SNAPSHOTS = [SnapshotName(1, 10 * n, NOW_MS - (192 - n) * HOUR_MS // 2, n) for n in range(1, 193)]
SEGMENTS = [SegmentName(10 * n + 1, 10 * n + 10, 1, n, 0) for n in range(193)]


def kept(keep: KeepRules) -> list[int]:
    return [name.revision for name in decide(SNAPSHOTS, SEGMENTS, (), keep, NOW_MS).kept]


@pytest.mark.parametrize(
    ("keep", "revisions"),
    [
        (KeepRules(last=3), [192, 191, 190]),
        (KeepRules(hourly=3), [192, 191, 189]),
        (KeepRules(daily=3), [192, 191, 143]),
        (KeepRules(last=2, daily=2), [192, 191]),
        (KeepRules(older_than_s=3_600), [192, 191, 190]),
        (KeepRules(last=1, older_than_s=1_800), [192, 191]),
        (KeepRules(older_than_s=0), [192]),
        (KeepRules(last=1_000), list(range(192, 0, -1))),
    ],
)
def test_what_a_rule_keeps(keep: KeepRules, revisions: list[int]) -> None:
    assert kept(keep) == revisions


def test_the_snapshots_that_a_restore_has_spared_stay_with_their_log() -> None:
    removal = decide(SNAPSHOTS, SEGMENTS, (), KeepRules(last=1, spared_ms=SNAPSHOTS[2].created_at_ms), NOW_MS)
    assert [name.revision for name in removal.kept] == [192, 2, 1]
    assert removal.segments == (SEGMENTS[0],)


def test_the_log_goes_that_the_oldest_snapshot_left_has() -> None:
    removal = decide(SNAPSHOTS, SEGMENTS, (), KeepRules(last=3), NOW_MS)
    assert removal.segments == tuple(SEGMENTS[:190])
    assert len(removal.snapshots) == 189


@pytest.mark.parametrize("index", [11, 15, 19])
def test_a_segment_with_entries_after_the_oldest_kept_snapshot_stays(index: int) -> None:
    snapshot = SnapshotName(1, index, NOW_MS, index)
    assert decide([snapshot], SEGMENTS, (), KeepRules(last=1), NOW_MS).segments == (SEGMENTS[0],)


def test_nothing_goes_while_there_is_no_snapshot() -> None:
    removal = decide((), SEGMENTS, (), KeepRules(last=1), NOW_MS)
    assert (removal.snapshots, removal.segments) == ((), ())


def test_what_was_never_published_goes_after_an_hour() -> None:
    old, young = SNAPSHOTS[0], SNAPSHOTS[-1]
    assert decide((), (), (old, young), KeepRules(last=1), NOW_MS).unpublished == (old,)


def test_every_state_since_the_oldest_left_can_still_be_restored(tmp_path: Path) -> None:
    life = Life(tmp_path / "archive")
    for _ in range(4):
        life.save()
        for _ in range(3):
            life.put(b"k")
            life.archive(life.index, life.index)
    said: list[str] = []
    before = {path.name for path in life.root.rglob("*")}
    dry = prune(life.repository, KeepRules(last=2), life.now_ms, dry_run=True)
    assert {path.name for path in life.root.rglob("*")} == before
    assert prune(life.repository, KeepRules(last=2), life.now_ms, say=said.append) == dry
    assert [name.revision for name in life.repository.snapshots()] == [10, 7]
    assert said[-1] == "removed 6 segments of the log"
    for revision in range(7, 14):
        assert materialize(str(life.root), to_revision=revision, scratch=tmp_path / "s").revision == revision


@pytest.mark.parametrize("suffix", ["", ".json"], ids=["snapshot", "manifest"])
def test_the_last_intact_snapshot_stays_until_a_newer_one_is_intact(tmp_path: Path, suffix: str) -> None:
    """Regression: a damaged snapshot counted as the newest backup, and the only intact one was removed."""
    life = Life(tmp_path / "archive")
    intact = life.save()
    life.put(b"k")
    life.archive(life.index, life.index)
    os.truncate(f"{life.save()}{suffix}", 50)
    prune(life.repository, KeepRules(last=1), life.now_ms)
    assert intact.exists()
    assert materialize(str(life.root), scratch=tmp_path / "s").revision == life.store.revision
    life.put(b"k")
    life.save()
    assert len(prune(life.repository, KeepRules(last=1), life.now_ms).snapshots) == 2


@pytest.mark.parametrize("text", ["", "last=x", "weekly=3", "last=0", "last"])
def test_a_rule_that_says_nothing_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match=r"want last=N|no retention rule is set"):
        KeepRules.parse(text)


def test_rules_and_ages_as_text() -> None:
    assert KeepRules.parse("last=8, hourly=24,daily=7") == KeepRules(8, 24, 7)
    assert (parse_age_s("1h30m"), parse_age_s("30d"), parse_age_s("2w")) == (5_400, 2_592_000, 1_209_600)
    for text in ("", "-5", "3 days", "1h-2m"):
        with pytest.raises(ConfigError, match="want a duration"):
            parse_age_s(text)
