"""Finds the newest revision that a restore could bring back. It reads the files, and trusts no report of a replica."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

__all__ = ["saved_revision"]

#: The name of a segment of the log, or of a snapshot's manifest, ends with its revision and a time.
_NAME: Final = re.compile(r"[0-9a-f-]+-([0-9a-f]+)-[0-9a-f]+\.(?:qdlog(?:\.age)?|qdpack|qdsnap(?:\.age)?\.json)")


def saved_revision(location: Path, since_ms: int = 0) -> int:
    """Return the highest revision of the cluster that wrote last to an archive or a backup location. Return 0 if
    nothing was written after ``since_ms``. The times in the names are ignored, because a fault may have set a
    replica's clock."""
    #: (when it was saved, highest revision) of each cluster.
    clusters = [(since_ms, 0)]
    for folder in location.glob("[0-9a-f]" * 16 + "*"):
        with suppress(FileNotFoundError):  # retention has removed it
            files = [(int(found[1], 16), path) for path in folder.glob("*/*") if (found := _NAME.fullmatch(path.name))]
            if files:
                revision, path = max(files)
                clusters.append((path.stat().st_mtime_ns // 1_000_000, revision))
    return max(clusters)[1]
