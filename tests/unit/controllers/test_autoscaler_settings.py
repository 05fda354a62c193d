"""The flags of the pod autoscaler have the names and the format of kube-controller-manager's."""

from __future__ import annotations

import pytest

from controlplane.base.errors import ConfigError
from controlplane.controllers.autoscaler_settings import AutoscalerSettings
from controlplane.manager.__main__ import main

FLAG = "--horizontal-pod-autoscaler"


def parsed(*arguments: str) -> AutoscalerSettings:
    return AutoscalerSettings.parse(main.make_context("manager", list(arguments)).params)


def test_without_flags_the_defaults_apply() -> None:
    assert parsed() == AutoscalerSettings()
    assert parsed().flags() == []


def test_the_manager_gets_the_settings_of_its_replica() -> None:
    settings = parsed(
        f"{FLAG}-sync-period=1500ms",
        f"{FLAG}-downscale-stabilization=1m40s",
        f"{FLAG}-tolerance=0.05",
        f"{FLAG}-initial-readiness-delay=0",
        f"{FLAG}-cpu-initialization-period=.5h",
    )
    assert settings == AutoscalerSettings(1.5, 100, 0.05, 0, 1800)
    assert parsed(*settings.flags()) == settings


@pytest.mark.parametrize("flag", ["sync-period=0s", "sync-period=soon", "tolerance=nan", "downscale-stabilization=-1s"])
def test_an_invalid_value_is_refused_with_the_name_of_its_flag(flag: str) -> None:
    with pytest.raises(ConfigError, match=f"{FLAG}-{flag.partition('=')[0]}"):
        parsed(f"{FLAG}-{flag}")
