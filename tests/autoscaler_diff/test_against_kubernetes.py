"""Our pod autoscaler and kube-controller-manager's reach the same replicas, statuses, Events and table rows.

``AUTOSCALER_SEEDS=1000-1200`` chooses other random cases.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from itertools import zip_longest
from pathlib import Path

import pytest

from tests.api_diff.values import Object
from tests.autoscaler_diff.cases import Case, random_case, written_cases
from tests.autoscaler_diff.kept import scales_against_metrics
from tests.autoscaler_diff.run import CONTROLLER_MANAGER, run_cases

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.needs("etcd", "etcd-server"),
    pytest.mark.needs(str(CONTROLLER_MANAGER), "built by `make controller-diff`"),
]

#: The initialization periods are such that no pod leaves its period during the test.
SETTINGS = {
    "patient": {"downscale-stabilization": "1h", "cpu-initialization-period": "10m"},
    "eager": {
        "downscale-stabilization": "0s",
        "tolerance": "0.02",
        "initial-readiness-delay": "90s",
        "cpu-initialization-period": "1h",
    },
}


def ends_at_kept_difference(case: Case, theirs: Object, ours: Object) -> bool:
    """Whether the first statuses that differ show the kept difference. The targets then have different sizes."""
    pairs = zip(theirs["statuses"], ours["statuses"], strict=False)
    first = next(((one, other) for one, other in pairs if one != other), None)
    return first is not None and scales_against_metrics([metric for metric, _ in case.metrics], *first)


def differences(theirs: Object, ours: Object) -> Iterator[str]:
    for part in ("replicas", "row"):
        if theirs[part] != ours[part]:
            yield f"{part}: Kubernetes has {theirs[part]}, we have {ours[part]}"
    absent: Object = {}
    for number, (one, other) in enumerate(zip_longest(theirs["statuses"], ours["statuses"], fillvalue=absent)):
        if one != other:
            for name in sorted(name for name in {*one, *other} if one.get(name) != other.get(name)):
                yield f"status {number}, {name}: Kubernetes has {one.get(name)}, we have {other.get(name)}"
            break
    yield from (f"only Kubernetes has the Event {one}" for one in sorted(theirs["events"] - ours["events"]))
    yield from (f"only we have the Event {one}" for one in sorted(ours["events"] - theirs["events"]))


@pytest.mark.parametrize("settings", SETTINGS)
async def test_both_autoscalers_do_the_same(settings: str, tmp_path: Path) -> None:
    first, last = map(
        int, os.environ.get("AUTOSCALER_SEEDS", "0-100" if settings == "patient" else "100-200").split("-")
    )
    listed = (*written_cases(), *map(random_case, range(first, last)))
    cases = {f"c{number}": case for number, case in enumerate(listed)}
    flags = [f"--horizontal-pod-autoscaler-{name}={value}" for name, value in SETTINGS[settings].items()]
    theirs, ours = await run_cases(cases, flags, tmp_path)
    compared = [name for name, case in cases.items() if not ends_at_kept_difference(case, theirs[name], ours[name])]
    found = {name: lines for name in compared if (lines := list(differences(theirs[name], ours[name])))}
    report = "".join(f"\n{name}, {cases[name].title}:\n  " + "\n  ".join(lines) for name, lines in found.items())
    if found:
        pytest.fail(f"{len(found)} of {len(cases)} cases differ:{report}", pytrace=False)
    assert sum(len(one["statuses"]) > 2 for one in theirs.values()) > len(cases) / 2, "the scripts were not played"
    assert len(compared) > len(cases) / 2, "too many cases end at the kept difference"
