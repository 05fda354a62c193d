"""``--controllers`` has the same meaning as for kube-controller-manager."""

from __future__ import annotations

from collections import Counter

import pytest

from controlplane.base.errors import ConfigError
from controlplane.controllers.controller_choice import KUBERNETES_NAMES, ControllerChoice


@pytest.mark.parametrize(
    ("text", "runs", "does_not"),
    [
        ("*", ["job", "garbagecollector", "api-service"], []),
        ("*,-job-controller, -garbage-collector-controller", ["cronjob", "api-service"], ["job", "garbagecollector"]),
        ("job-controller", ["job", "api-service"], ["cronjob"]),
        ("", ["api-service"], ["job"]),
    ],
)
def test_controllers_are_chosen_by_kubernetes_names(text, runs, does_not):
    choice = ControllerChoice.parse(text)
    assert all(map(choice.includes, runs))
    assert not any(map(choice.includes, does_not))


def test_a_controller_that_does_not_exist_is_an_error_that_lists_those_that_do():
    with pytest.raises(ConfigError, match=r"'-jobs'; there are .*job-controller"):
        ControllerChoice.parse("*,-jobs")
    shared = [name for name, count in Counter(KUBERNETES_NAMES.values()).items() if count > 1]
    assert set(shared) == {"node-lifecycle-controller", "namespace-controller"}
