"""The part of docs/reference/api-agreement.md about controllers and the scheduler."""

from __future__ import annotations

from tests.controller_diff.comparison import kept_differences
from tests.controller_diff.histories import generate
from tests.controller_diff.options import unvaried_fields
from tests.manual.markdown import table
from tools.bench.go_programs import KUBERNETES_RELEASE

_HEAD = f"""## Controllers and scheduler

`make controller-diff` plays generated histories on Quarterdeck and on the control plane of Kubernetes
{KUBERNETES_RELEASE}, with scripted kubelets.
After each step, it compares which objects exist, their owners, and their statuses and conditions.
That includes all that `kubectl rollout status` reads. For the scheduler, it compares the possible nodes and the victims
of preemption. It ignores Events, scores, delays, and the wording of errors.

Quarterdeck runs in virtual time, with its real store, API, controllers and scheduler. Both sides have races, so they
agree if any of up to four plays of Kubernetes equals any of ten of ours. A history ends at a *lasting* difference.

About one history in ten meets a known difference, and new seeds may still show an unknown one.
[`expected.yaml`](../../tests/controller_diff/expected.yaml) has the differences that we keep:"""


def blocks():
    yield _HEAD
    yield table(
        ("difference", "lasting"), [(one["why"], "yes" if one.get("lasting") else "") for one in kept_differences()]
    )
    yield "No history varies these fields of the specs. Only a few fields of containers and volumes are varied."
    unvaried = unvaried_fields(map(generate, range(2_000)))
    yield table(
        ("kind", "fields"), [(kind, ", ".join(f"`{one}`" for one in some)) for kind, some in unvaried.items() if some]
    )
