"""The check of an archive that a recovery without a majority has interrupted."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.qd.cli.snapshot.verify import verify
from controlplane.recovery.backup_check import audit
from controlplane.recovery.lost_quorum import TERM_BUMP
from controlplane.store.snapshot import load, restored_state
from tests.unit.recovery.support import Life

pytestmark = pytest.mark.quick


def write_until(life: Life, last: int) -> dict[int, Path]:
    """Archive each new entry in a segment of its own. Return the files by index."""
    files = {}
    while life.index < last:
        index = life.put(b"k").index
        files[index] = life.archive(index, index, previous_term=life.term)
    return files


def recover(life: Life, *, survivor_index: int, revision_bump: int = RESTORE_REVISIONS) -> Path:
    """Skip the entry after the survivor's last one, as ``qd recover`` does. Return the first new snapshot."""
    state = restored_state(load(life.store.snapshot()), revision_bump=revision_bump, applied_index=survivor_index + 1)
    life.store.restore(state)
    life.entries.clear()
    life.term += TERM_BUMP
    life.no_op()
    return life.save()


def problems(life: Life) -> list[str]:
    return audit(life.repository, life.root.parent).problems


def gap(first: int, last: int) -> str:
    return f"the log has a gap: entries {first} to {last} are missing"


@pytest.fixture
def life(tmp_path: Path) -> Life:
    life = Life(tmp_path / "archive")
    life.save()
    return life


@pytest.mark.parametrize("survivor_index", [2, 3, 5, 7], ids=["far behind", "behind", "at the archive's end", "ahead"])
@pytest.mark.parametrize("is_pruned", [False, True])
def test_the_entries_that_a_recovery_skips_are_no_gap(life: Life, survivor_index: int, is_pruned: bool) -> None:
    """Regression: the check failed until all snapshots from before the recovery had expired."""
    write_until(life, 5)
    first = recover(life, survivor_index=survivor_index)
    write_until(life, 10)
    if is_pruned:
        life.save()
        first.unlink()
    assert problems(life) == []


@pytest.mark.parametrize("lost", [2, 4, 8, 9, 13])
def test_a_gap_before_between_or_after_recoveries_is_reported(life: Life, lost: int) -> None:
    files = write_until(life, 5)
    recover(life, survivor_index=5)
    files |= write_until(life, 10)
    recover(life, survivor_index=10)
    files |= write_until(life, 14)
    files[lost].unlink()
    assert problems(life) == [gap(lost, lost)]


def test_the_entries_that_a_recovery_has_lost_fill_no_later_gap(life: Life) -> None:
    write_until(life, 8)
    recover(life, survivor_index=2)
    write_until(life, 7)[6].unlink()
    assert problems(life) == [gap(6, 6)]


def test_the_log_before_a_recovery_must_reach_its_last_snapshot(life: Life) -> None:
    write_until(life, 5)[5].unlink()
    life.save()
    recover(life, survivor_index=5)
    write_until(life, 8)
    assert problems(life) == [gap(5, 5)]


def test_the_log_after_a_recovery_needs_a_snapshot_of_its_own(life: Life) -> None:
    write_until(life, 3)
    recover(life, survivor_index=3).unlink()
    write_until(life, 6)
    assert problems(life) == ["the archive has log segments, but no snapshot that they could be applied to"]


def test_a_recovery_that_keeps_the_revisions_excuses_no_gap(life: Life) -> None:
    write_until(life, 3)
    recover(life, survivor_index=3, revision_bump=0)
    write_until(life, 6)
    assert problems(life) == [gap(4, 5)]


def test_a_lossless_recovery_and_a_live_restore_in_one_pack_begin_no_new_history(life: Life) -> None:
    write_until(life, 3)
    life.term += TERM_BUMP
    state = restored_state(load(life.store.snapshot()), revision_bump=RESTORE_REVISIONS, applied_index=life.index)
    life.store.restore(state)
    life.put(b"k")
    life.archive(4, 4, previous_term=life.term - TERM_BUMP)
    write_until(life, 5)
    life.pack(2)
    assert problems(life) == []


@pytest.mark.parametrize("output", [[], ["--output", "json"]])
def test_verify_counts_one_problem_in_the_singular(life: Life, output: list[str]) -> None:
    write_until(life, 3)[2].unlink()
    result = CliRunner().invoke(verify, [str(life.root), *output])
    assert (result.exit_code, result.stderr.split()[-2:]) == (1, ["1", "problem"])
