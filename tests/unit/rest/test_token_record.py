"""Requests for tokens are logged, because the holder of a token can act as another user."""

from __future__ import annotations

import logging

import pytest

from tests.unit.rest.server_support import Site

ACCOUNTS = "/api/v1/namespaces/default/serviceaccounts"


async def test_who_got_a_token_of_which_account_is_logged_without_the_token(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "quarterdeck.audit")
    async with Site() as site:
        site.api._access = site.cluster.api.access
        await site.ask("POST", ACCOUNTS, {"metadata": {"name": "robot"}})
        _, made = await site.ask("POST", f"{ACCOUNTS}/robot/token", {"spec": {"expirationSeconds": 600}})
    (line,) = [one for one in caplog.messages if "event=token" in one]
    assert line == "event=token account=default/robot expires=2023-11-14T22:23:20Z caller='system:unsecured'"
    assert made["status"]["token"] not in caplog.text
