"""``qd chaos app`` names the cause of each fault in ``examples/shop/faults``, and passes the shop without them."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.support import REPOSITORY, Qd

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.needs("kubectl", "kubernetes-client"),
    pytest.mark.needs("curl", "curl"),
]

SHOP = REPOSITORY / "examples" / "shop"
#: The folder of each planted fault -> the trials that show it, its cause, and the object to change.
PLANTED = {
    "single-replica": ("unplug", "single-replica", "deployment/frontend"),
    "one-node": ("unplug", "one-node", "deployment/product-catalog"),
    "slow-start": ("rollout:product-catalog", "no-readiness-probe", "deployment/product-catalog"),
    "recreate": ("rollout:frontend", "recreate", "deployment/frontend"),
    "dropped-requests": ("rollout:frontend", "dropped-at-sigterm", "deployment/frontend"),
    "blocking-budget": ("drain", "blocking-budget", "poddisruptionbudget/frontend"),
    "no-room": ("drain", "no-room", "deployment/product-catalog"),
    "empty-dir": ("rollout:checkout", "empty-dir", "deployment/checkout"),
}


def result_of(folder: Path, manifests: Path, *options: str) -> tuple[int, Any]:
    check = str(SHOP / "orders-are-complete.sh")
    qd = Qd(folder)
    try:
        done = qd.run("chaos", "app", str(manifests), "--check", check, "-o", "json", *options, timeout_s=550)
    except subprocess.TimeoutExpired:
        qd.run("chaos", "heal")  # or the machines of the killed run would slow down all later tests
        raise
    assert '"app"' in done.stdout, f"{done.stdout}\n{done.stderr}"
    return done.returncode, json.loads(done.stdout)["app"]


def test_every_planted_fault_is_tested() -> None:
    assert {folder.name for folder in (SHOP / "faults").iterdir()} == PLANTED.keys()


@pytest.mark.parametrize("planted", PLANTED)
def test_a_planted_fault_is_found_with_its_cause_and_no_other(tmp_path: Path, planted: str) -> None:
    only, cause, subject = PLANTED[planted]
    code, result = result_of(tmp_path, SHOP / "faults" / planted, "--only", only)
    found = {(one["id"], one["subject"]) for trial in result["trials"] for one in trial["causes"]}
    assert (code, found) == (1, {(cause, f"shop/{subject}")}), json.dumps(result, indent=2)


@pytest.mark.needs("restic", "restic")
def test_the_corrected_shop_survives_every_fault(tmp_path: Path) -> None:
    code, result = result_of(tmp_path, SHOP / "small")
    assert (code, result["verdict"]) == (0, "PASS"), json.dumps(result, indent=2)
    assert {trial["fault"] for trial in result["trials"]} == {"kill", "drain", "unplug", "rollout", "restore"}
