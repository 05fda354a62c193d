"""Servers raise their soft limit of open files."""

from __future__ import annotations

import resource

import pytest

from controlplane.base.processes.process import raise_open_files_limit


@pytest.mark.parametrize(
    ("soft", "hard", "raised"),
    [
        (1_024, 524_288, 524_288),
        (1_024, 2**30, 2**20),
        (1_024, resource.RLIM_INFINITY, 2**20),
        (2**21, 2**30, None),
        (1_024, 1_024, None),
    ],
)
def test_the_soft_limit_is_raised_to_a_million_at_most_and_never_lowered(
    monkeypatch: pytest.MonkeyPatch, soft: int, hard: int, raised: int | None
) -> None:
    changes = []
    monkeypatch.setattr(resource, "getrlimit", lambda _: (soft, hard))
    monkeypatch.setattr(resource, "setrlimit", lambda _, limits: changes.append(limits))
    raise_open_files_limit()
    assert changes == ([] if raised is None else [(raised, hard)])


def test_a_server_starts_even_if_it_may_not_change_the_limit(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Linux refuses every change if the hard limit is above ``fs.nr_open``."""

    def refuse(*_: object) -> None:
        raise ValueError("not allowed to raise maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda _: (1_024, 2**30))
    monkeypatch.setattr(resource, "setrlimit", refuse)
    raise_open_files_limit()
    assert "event=open_files_limit_not_raised limit=1024" in caplog.text
