"""The Markdown files of the repository."""

from __future__ import annotations

import re
from pathlib import Path

from tests.tidy.sources import ROOT, committed

PAGES = sorted(path for path in committed() if path.suffix == ".md")
CODE = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)


def name_of(page: Path) -> str:
    return page.relative_to(ROOT).as_posix()


def page(name: str) -> str:
    (path,) = (ROOT / "docs").glob(f"*/{name}.md")
    return path.read_text()


def rows(text: str, first_header: str) -> list[list[str]]:
    """The cells of each row in the tables whose first column has this header."""
    found = []
    for table in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE):
        header, _, *lines = [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()]
        if header[0] == first_header:
            found += lines
    return found
