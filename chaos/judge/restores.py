"""Finds out whether the live restores that have failed or were stopped had been committed.

A restore raises the revision by at least ``RESTORE_REVISIONS``. So each answer that lacks the writes since the snapshot
also shows the commit. Without such a revision in the history, no write may be missing.
"""

from __future__ import annotations

import math
from dataclasses import replace

from chaos.history import History, Mark
from controlplane.base.limits import RESTORE_REVISIONS

__all__ = ["with_committed_restores"]


def with_committed_restores(history: History) -> History:
    """Return the history with a mark ``restored`` for each mark ``restore-unconfirmed`` whose commit it shows."""
    marks = [_resolved(mark, history) if mark.name == "restore-unconfirmed" else mark for mark in history.marks]
    return replace(history, marks=marks)


def _resolved(mark: Mark, history: History) -> Mark:
    # A later fault may be another restore.
    later_ns = (one.at_ns for one in history.marks if one.name == "fault" and one.at_ns > mark.at_ns)
    end_ns = min(later_ns, default=math.inf)
    seen = [(op.return_ns, op.revision) for op in history.ops]
    seen += [(listing.at_ns, listing.revision) for listing in history.listings]
    seen += [(one.at_ns, one.detail["revision"]) for one in history.marks if one.name == "restored"]
    before = (revision for at_ns, revision in seen if at_ns < mark.detail["began_ns"])
    lowest = max(before, default=0) + RESTORE_REVISIONS
    shown_ns = [at_ns for at_ns, revision in seen if revision >= lowest and at_ns < end_ns]
    if not shown_ns:
        return mark
    # The restore compacts at its own revision. Only the rules for watches need that revision exactly.
    compactions = (told.compact_revision for told in history.told if told.received_ns < end_ns)
    revision = min((one for one in compactions if one >= lowest), default=lowest)
    return replace(
        mark, name="restored", at_ns=min(mark.at_ns, *shown_ns), detail={**mark.detail, "revision": revision}
    )
