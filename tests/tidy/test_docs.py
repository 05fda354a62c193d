"""The README, the changelog and the pages under docs/: all links have a target, and all source files that they name
exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.tidy.sources import ROOT

PAGES = [ROOT / "README.md", ROOT / "CHANGELOG.md", ROOT / "SECURITY.md", *sorted((ROOT / "docs").rglob("*.md"))]
LINK = re.compile(r"\]\(([^()\s]+)\)")
CODE = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)
#: This excludes files of users, such as `/etc/x/y.yaml` and `.quarterdeck/y.yaml`.
SOURCE = re.compile(r"(?<![\w./])(?:\w+/)+\w+\.(?:py|proto|yaml|yml|toml)\b")


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives to the headings of a page."""
    headings = re.findall(r"^#+ (.+)$", CODE.sub("", page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_every_link_leads_somewhere(page: Path) -> None:
    broken = []
    for link in LINK.findall(CODE.sub("", page.read_text())):
        if link.startswith("https://"):
            continue
        name, _, anchor = link.partition("#")
        target = page.parent / name if name else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    assert broken == []


@pytest.mark.parametrize(
    "name",
    [
        "README.md",
        "docs/internals/architecture.md",
        *(f"docs/operating/{name}.md" for name in ("operations", "pods", "chaos")),
    ],
)
def test_every_source_file_that_a_page_names_exists(name: str) -> None:
    named = set(SOURCE.findall((ROOT / name).read_text()))
    assert [path for path in named if not any((ROOT / room / path).exists() for room in ("", "controlplane"))] == []
