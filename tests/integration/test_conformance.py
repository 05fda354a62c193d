"""The conformance tests that need only the API pass on a cluster in this process. ``make conformance`` runs all."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import quarterdeck
from tests.conformance.results import read_results
from tests.e2e.support import REPOSITORY

#: Parts of the names of behaviours whose tests need no kubectl and no containers, and wait for no fixed time.
API_ONLY = (
    "API priority and fairness",
    "CSI Conformance should run through the lifecycle of a csinode",
    "CSI Conformance should run through the lifecycle of a StorageClass",
    "CRUD Tests resource.k8s.io/v1",
    "EndpointSliceMirroring",
    "Events API",
    "Events should",
    "Ingress API",
    "IngressClass API",
    "Lease lease API",
    "PodTemplates should",
    "ResourceQuota should be able to update",
    "ResourceQuota should manage",
    "RuntimeClasses API operations",
    "ValidatingAdmissionPolicy should support",
    "VolumeAttachment Conformance",
    "Watchers should be able to",
)


def run_pytest(*options: str, **environment: str) -> str:
    """Run pytest on the conformance tests, and return its output."""
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "tests/conformance", "-q", "--color=no", *options],
        cwd=REPOSITORY, env=os.environ | environment | {"PYTEST_ADDOPTS": ""}, capture_output=True, text=True,
        check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_behaviours_of_the_api_pass(tmp_path: Path) -> None:
    names = [name for name in read_results() if any(part in name for part in API_ONLY)]
    selection = tmp_path / "selected.txt"
    selection.write_text("\n".join(names))
    with quarterdeck.cluster() as cluster:
        output = run_pytest(
            CONFORMANCE_KUBECONFIG=str(cluster.kubeconfig), CONFORMANCE_BEHAVIOURS=str(selection), PATIENCE="5"
        )
    assert f"\n{len(names)} passed" in output


def test_each_listed_behaviour_has_one_test(tmp_path: Path) -> None:
    names, selection = read_results(), tmp_path / "selected.txt"
    selection.write_text("\n".join(names))
    every = run_pytest("--collect-only", CONFORMANCE_KUBECONFIG="unused")
    selected = run_pytest("--collect-only", CONFORMANCE_KUBECONFIG="unused", CONFORMANCE_BEHAVIOURS=str(selection))
    assert every.count(".py::") == selected.count(".py::") == len(names)
