"""The agent's port runs commands for its callers, so the agent restricts who may call."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from controlplane.base.clock import ManualClock
from node.serving import server


class Unbound:
    """A gRPC server that opens no port."""

    def add_generic_rpc_handlers(self, _handlers: Any) -> None: ...

    def add_registered_method_handlers(self, _service: str, _handlers: Any) -> None: ...

    def add_insecure_port(self, _address: str) -> int:
        return 1

    async def start(self) -> None: ...

    async def stop(self, grace: float) -> None: ...


@pytest.mark.parametrize(("listen", "warned"), [("127.0.0.1:0", False), ("192.0.2.1:0", True)])
async def test_without_tls_it_warns_of_a_port_that_others_reach(
    listen: str, warned: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(server, "new_server", lambda _options: Unbound())
    runtime: Any = SimpleNamespace(list_containers=list)
    pods: Any = SimpleNamespace(workers={})
    agent = server.AgentServer(pods, runtime, ManualClock())
    await agent.start(listen)
    await agent.stop()
    assert ("event=no_tls port=agent" in caplog.text) is warned
