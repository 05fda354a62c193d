"""Which builds may run beside this release."""

from __future__ import annotations

import hashlib
import subprocess

import pytest

from controlplane.base.processes.process import version
from controlplane.base.releases import PREVIOUS, RELEASES, WAY_FORWARD, PastRelease, why_too_old
from tests.tidy.sources import ROOT

OLD = RELEASES[-2]


@pytest.mark.parametrize(
    "build",
    [
        "0.1.0+0123456789",
        f"v{OLD.number}+0123456789",
        f"{PREVIOUS.number}-dev.20270103145119+0123456789",
        f"1.37.0+quarterdeck.{OLD.number}.0123456789",
        f"v1.37.0+quarterdeck.{OLD.number}-dev.20270103145119.0123456789",
        f"9.9.9-dev.1+{OLD.code_id}",
    ],
)
def test_a_build_before_the_last_release_is_refused_with_the_way_forward(build: str) -> None:
    assert why_too_old("m2", build).startswith("m2 runs 0.")
    assert why_too_old("m2", build).endswith(WAY_FORWARD)


@pytest.mark.parametrize(
    "build",
    [
        version(),
        f"{PREVIOUS.number}+0123456789",
        f"v1.37.0+quarterdeck.{PREVIOUS.number}.0123456789",
        f"0.1.0+{PREVIOUS.code_id}",
        "0.100.0-dev.1+0123456789",
        "0.0.0+0123456789",
    ],
)
def test_the_last_release_and_later_builds_are_accepted(build: str) -> None:
    assert why_too_old("m2", build) == ""


@pytest.mark.parametrize(
    "build", ["", "v1.34.3", "v0.2.0", "v0.3.1+k3s1", "my-agent/0.1", "9" * 5000 + ".0.0+0123456789"]
)
def test_the_version_of_another_program_is_accepted(build: str) -> None:
    assert why_too_old("m2", build) == ""


@pytest.mark.parametrize("release", RELEASES, ids=lambda one: one.number)
def test_the_id_of_a_release_is_that_of_its_commit(release: PastRelease) -> None:
    command = ["git", "rev-parse", f"{release.commit}:controlplane", f"{release.commit}:node"]
    trees = subprocess.check_output(command, cwd=ROOT)
    assert release.code_id == hashlib.sha1(trees, usedforsecurity=False).hexdigest()[:10]
