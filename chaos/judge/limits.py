"""Limits for the cost of judging a history. Recorded runs stay far below them. A damaged or invented file that would
keep a processor busy for hours is refused with an explanation."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import NoneType
from typing import Final

from chaos.history import History, Mark
from chaos.judge.availability import Window
from controlplane.base.errors import ConfigError

__all__ = ["check_history", "check_trials", "check_watched"]

#: Limit for the length of a trial, because the report shows every second of it.
_TRIAL_S_MAX: Final = 7 * 24 * 3600
#: Limit for the comparisons of one rule; some of them take a microsecond.
_WORK_MAX: Final = 500_000_000
#: Limit for the number of trials at the same time. A real run plays them one after the other.
_AT_ONCE_MAX: Final = 100
_RESTORES: Final = ("restored", "restore-unconfirmed")
_LIST: Final = (list, tuple, NoneType)
_OBJECT: Final = (dict, NoneType)
#: Types of a measured time. The time is None if the awaited event never happened.
_TIME: Final = (int, float, NoneType)
#: Whole numbers in the ``observed`` mark.
_COUNTS: Final = (
    "pods_watched", "pods_restarted", "pods_replaced_without_need", "processes_ended", "pods_wanted",
    "pods_ready", "pods_killed", "containers_killed", "containers_restarts_expected",
    "containers_restarts_seen", "term_before", "term_after", "elections_after", "keys", "snapshot_revision",
    "restored_revision", "revision_before_loss",
)  # fmt: skip
#: Allowed types for the details of marks. Most details are optional.
_DETAILS: Final[Mapping[str, Mapping[str, tuple[type, ...]]]] = {
    "begin": {"budgets": _OBJECT, "workload": _LIST, "proves": _LIST, "urls": _LIST, "app": _OBJECT},
    "fault": {"fault": (str,), "victims": _LIST, "excused": _LIST},
    "healed": {"proof": _OBJECT},
    "blocked": {"pods": _LIST, "budgets": _LIST},
    "logged-errors": {"errors": _LIST},
    "left-out": {"items": _LIST},
    "seen": {"roles": (dict,), "term": (int,)},
    "rate": {"per_s": (int, float)},
    "settled": {"settled_s": _TIME},
    "restored": dict.fromkeys(("snapshot_revision", "revision", "snapshot_began_ns"), (int,)),
    "restore-unconfirmed": dict.fromkeys(("snapshot_revision", "began_ns", "snapshot_began_ns"), (int,)),
    "wanted": dict.fromkeys(("replicas", "surge"), (int,)),
    "observed": {
        **dict.fromkeys(("during", "states", "pods_on_new_nodes"), _OBJECT),
        **dict.fromkeys(
            ("leader_s", "replaced_s", "controllers_s", "scaled_s", "first_write_s", "converged_s", "recovered_s"),
            _TIME,
        ),
        "address_settled_s": _TIME,
        **dict.fromkeys(_COUNTS, (int,)),
    },
}


def check_history(history: History) -> None:
    """Check that the history can be judged in reasonable time. Each restore starts a new part of the history, and each
    listing is compared with all writes.

    Raises:
        ConfigError: there are too many restores or listings for the length of the history, or a mark is damaged.
    """
    _check_marks(history.marks)
    records = len(history.ops) + len(history.told)
    restores = sum(mark.name in _RESTORES for mark in history.marks)
    for count, what in ((restores, "restores"), (len(history.listings), "listings")):
        if count * records > _WORK_MAX:
            raise ConfigError(f"the history has {count:,} {what} in {records:,} records: too many to judge")


def _check_marks(marks: Iterable[Mark]) -> None:
    for mark in marks:
        # For these marks, all details are required.
        whole = mark.name in _RESTORES or mark.act == "deploy"
        for name, types in _DETAILS.get(mark.name, {}).items():
            value = mark.detail.get(name)
            if not isinstance(value, types) and (whole or name in mark.detail):
                raise ConfigError(f"the mark {mark.name!r} of {mark.act} #{mark.n} is damaged: {name} is {value!r:.60}")


def check_trials(windows: Iterable[tuple[str, Window]]) -> None:
    """Check that no trial is too long to be shown, and that the trials do not all run at the same time.

    Raises:
        ConfigError: a trial is too long, which indicates damaged times, or too many trials run at the same time.
    """
    changes: list[tuple[int, int]] = []
    for name, window in windows:
        if window.seconds > _TRIAL_S_MAX:
            raise ConfigError(
                f"{name} lasts {window.seconds:,.0f} s according to its marks, but at most {_TRIAL_S_MAX:,} s can "
                "be checked: a time in the history is wrong"
            )
        changes += [(window.begin_ns, 1), (window.end_ns, -1)]
    at_once = 0
    for _, change in sorted(changes):
        at_once += change
        if at_once > _AT_ONCE_MAX:
            raise ConfigError(f"more than {_AT_ONCE_MAX} trials run at the same time, so this is not a recorded run")


def check_watched(changes: int) -> None:
    """Check the number of changes that all watches together should have received.

    Raises:
        ConfigError: the number is too large.
    """
    if changes > _WORK_MAX:
        raise ConfigError(f"the watches of the history cover {changes:,} changes: too many to judge")
