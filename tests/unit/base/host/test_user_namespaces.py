"""The advice for a user who cannot use user namespaces."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.base.host.user_namespaces import explain, find_obstacle


@pytest.mark.parametrize(
    ("values", "remedy"),
    [
        ({"kernel/apparmor_restrict_unprivileged_userns": 1}, "-w kernel.apparmor_restrict_unprivileged_userns=0 |"),
        (
            {"user/max_user_namespaces": 0, "kernel/unprivileged_userns_clone": 0},
            "-w user.max_user_namespaces=15000 kernel.unprivileged_userns_clone=1 |",
        ),
        ({"user/max_user_namespaces": 100, "kernel/unprivileged_userns_clone": 1}, "--privileged"),
    ],
)
def test_the_remedy_changes_only_the_settings_that_forbid_user_namespaces(
    tmp_path: Path, values: dict[str, int], remedy: str
) -> None:
    for name, value in values.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(f"{value}\n")
    assert remedy in explain(tmp_path).remedy


@pytest.mark.parametrize("status", [0, 1])
def test_a_trial_decides_whether_there_is_an_obstacle(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: int
) -> None:
    (tmp_path / "unshare").write_text(f"#!/bin/sh\nexit {status}\n")
    (tmp_path / "unshare").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert (find_obstacle() is None) == (status == 0)
