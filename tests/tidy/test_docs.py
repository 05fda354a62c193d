"""Rules for the manual: links have a target, named files exist, and the index is complete."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.manual.pages import CODE, PAGES, name_of
from tests.tidy.sources import ROOT
from tools.ci import DEFAULT_STAGES, STAGES

LINK = re.compile(r"\]\(([^()\s]+)\)")
#: This excludes files of users, such as `/etc/x/y.yaml` and `.quarterdeck/y.yaml`.
SOURCE = re.compile(r"(?<![\w./-])(?:controlplane|node|chaos|examples|deploy|tests|tools)/[\w/-]+\.(?:py|ya?ml)\b")


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives to the headings of a page."""
    headings = re.findall(r"^#+ (.+)$", CODE.sub("", page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_every_link_has_a_target(page: Path) -> None:
    broken = []
    for link in LINK.findall(CODE.sub("", page.read_text())):
        if link.startswith("https://"):
            continue
        name, _, anchor = link.partition("#")
        target = page.parent / name if name else page
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(link)
    assert broken == []


def test_every_source_file_that_a_page_names_exists() -> None:
    """The changelog is left out, because it must name removed files."""
    pages = (page for page in PAGES if page.name != "CHANGELOG.md")
    named = {(name_of(page), path) for page in pages for path in SOURCE.findall(page.read_text())}
    assert {(page, path) for page, path in named if not (ROOT / path).exists()} == set()


def test_every_file_in_the_path_of_a_write_exists() -> None:
    diagram = CODE.findall((ROOT / "docs/internals/architecture.md").read_text())[0]
    named = re.findall(r"[\w/]+\.py", diagram)
    assert len(named) > 10
    assert [path for path in named if not (ROOT / "controlplane" / path).exists()] == []


def test_the_index_links_to_every_page() -> None:
    docs = ROOT / "docs"
    linked = set(LINK.findall((docs / "README.md").read_text()))
    assert {page.relative_to(docs).as_posix() for page in docs.glob("*/*.md")} - linked == set()


def test_ci_runs_the_test_command_of_the_readme() -> None:
    (command,) = re.findall(r"^(make test\S*)", (ROOT / "README.md").read_text(), re.MULTILINE)
    assert command in [step.command for step in STAGES[DEFAULT_STAGES[0]].steps]
