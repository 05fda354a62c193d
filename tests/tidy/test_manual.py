"""The lists in the manual match the code: libraries, providers, and the interface for users' tests."""

from __future__ import annotations

import re
import tomllib

from controlplane.api.stored import encryption_at_rest
from controlplane.testing import cluster
from tests.manual.pages import page, rows
from tests.tidy.sources import ROOT


def test_the_page_of_dependencies_lists_all_libraries_and_no_others() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    lists = [project["build-system"]["requires"], project["project"]["dependencies"]]
    lists += [*project["project"]["optional-dependencies"].values(), *project["dependency-groups"].values()]
    required = {re.split(r"[^\w.-]", one)[0] for each in lists for one in each if isinstance(one, str)}
    assert len(required) > 30
    listed = {name for library, *_ in rows(page("dependencies"), "library")
              for name in re.sub(r" \(.*\)", "", library).split(", ")}  # fmt: skip
    assert listed == {"types-*" if name.startswith("types-") else name for name in required}


def test_the_page_about_tests_lists_all_fixtures() -> None:
    plugin = (ROOT / "quarterdeck" / "pytest_plugin.py").read_text()
    fixtures = re.findall(r"^@pytest\.fixture.*\ndef (\w+)", plugin, re.MULTILINE)
    assert fixtures == [name.strip("`") for name, *_ in rows(page("testing"), "fixture")]


def test_the_page_about_tests_names_the_size_of_the_largest_cluster() -> None:
    assert f"at most {cluster._REPLICAS_MAX} replicas and {cluster._NODES_MAX} nodes" in page("testing")


def test_the_page_about_access_names_all_providers_of_encryption() -> None:
    (sentence,) = re.findall(r"The providers are (.*?)\.", page("access"), re.MULTILINE)
    assert set(re.findall(r"`(\w+)`", sentence)) == {*encryption_at_rest._PROVIDERS, "identity"}
