"""Formats tables like kubectl: with upper-case headings, columns that are as wide as needed, and without lines or
truncation.

Cells may contain untrusted text. So control characters, including line ends, are escaped.
"""

from __future__ import annotations

from collections.abc import Sequence

from controlplane.base.formats.text import printable

__all__ = ["Table", "table"]


class Table:
    """A table that can grow. Later rows use at least the column widths of earlier ones, as a watch needs.

    The heading row is printed once, with the first rows. It is omitted if ``headings_shown`` is False.
    """

    def __init__(self, headings: Sequence[str], *, headings_shown: bool = True, gap: int = 3) -> None:
        self._headings = headings
        self._pending = [headings] if headings_shown else []
        self._widths = [len(heading) if headings_shown else 0 for heading in headings]
        self._gap = " " * gap

    def add(self, rows: Sequence[Sequence[str]]) -> str:
        """Format rows as text, one line each, without trailing spaces and without a final newline."""
        rows = [[printable(cell) for cell in row] for row in rows]
        lines = [*self._pending, *rows]
        self._pending = []
        for row in rows:
            self._widths = [max(width, len(cell)) for width, cell in zip(self._widths, row, strict=True)]
        return "\n".join(
            self._gap.join(cell.ljust(width) for cell, width in zip(row, self._widths, strict=True)).rstrip()
            for row in lines
        )


def table(headings: Sequence[str], rows: Sequence[Sequence[str]], *, gap: int = 3) -> str:
    """Format a whole table as text, one line for each row, without trailing spaces and without a final newline."""
    return Table(headings, gap=gap).add(rows)
