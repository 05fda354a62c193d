"""A starting machine calls the addresses in its settings, and most tests make those up."""

import re

import pytest

from controlplane.qd.machine import newcomer


@pytest.fixture(autouse=True)
def only_loopback_answers(monkeypatch):
    def connecting(address, original=newcomer._connecting):
        if re.fullmatch(r"(?!127\.)[0-9.]+:\d+", address):
            raise newcomer.JoinError(f"no answer from {address}")
        return original(address)

    monkeypatch.setattr(newcomer, "_connecting", connecting)
