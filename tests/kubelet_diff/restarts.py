"""Kills, stops or upgrades the agents at random moments, while their pods send requests to each other's Services."""

from __future__ import annotations

import asyncio
import itertools
import random
import signal
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import psutil

from chaos.cluster.machines import PATIENCE_S
from controlplane.qd.machine.running import MAKE_ROOM
from tests.controller_diff.steps import create
from tests.kubelet_diff.cluster import AGENTS, NODES, install
from tests.kubelet_diff.histories import START
from tests.kubelet_diff.pods import PROBES, port_of, probe

#: Each Service has only one pod. It fails its startup probe once it has started, as some real programs do.
_SERVER = [
    *(probe("main-1", purpose) for purpose in PROBES),
    create(
        "Service", "$H", {"selector": {"pod": "$H"}, "ports": [{"port": 80, "targetPort": port_of("main-1", "http")}]}
    ),
    START,
]
_SUCCESS = "<nil>"
_REQUEST_EVERY_S = 0.25
_SIGNALS = {"kills": signal.SIGKILL, "stops": MAKE_ROOM}


async def _until(condition):
    async with asyncio.timeout(PATIENCE_S):
        while not (found := condition()):  # noqa: ASYNC110
            await asyncio.sleep(0.5)
    return found


class Restarts:
    def __init__(self, machines, stage, seed):
        self._machines, self._stage, self._chance = machines, stage, random.Random(seed)
        self.counts = Counter()
        self.violations = []

    def _agent(self, runtime):
        for process in psutil.Process(self._machines.command_pid(NODES[runtime])).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if process.cmdline()[1:3] == ["-m", "node"]:
                    return process
        return None

    async def _replace_agents(self, end):
        """End both agents, and wait until their machines have started new ones."""
        old = {runtime: await _until(lambda one=runtime: self._agent(one)) for runtime in AGENTS}
        for process in old.values():
            end(process)
        await _until(lambda: all(self._agent(one) not in (None, old[one]) for one in AGENTS))

    async def _pause(self):
        await asyncio.sleep(self._chance.uniform(15, 35))

    async def kill_and_stop(self):
        await self._signal_agents(itertools.cycle(_SIGNALS))

    async def _signal_agents(self, faults):
        for what in faults:
            await self._pause()
            await self._replace_agents(lambda agent, number=_SIGNALS[what]: agent.send_signal(number))
            self.counts[what] += len(AGENTS)

    async def switch_to(self, release):
        """Give the machines' commands the signal of ``qd upgrade``."""
        install(self._machines, release)
        await self._replace_agents(lambda agent: agent.parent().send_signal(MAKE_ROOM))

    async def upgrade(self):
        await self._pause()
        await self.switch_to("")
        self.counts["upgrades"] += len(AGENTS)

    @asynccontextmanager
    async def under_requests(self):
        async with AsyncExitStack() as stack:
            servers = [await stack.enter_async_context(self._stage.player(_SERVER, NODES[one])) for one in AGENTS]
            for server, step in itertools.product(servers, _SERVER):
                await server.do(step)
            await _until(lambda: all("ready:true" in one.state().get("Endpoint pod conditions", "") for one in servers))
            await asyncio.sleep(5)  # for the proxies
            for server in servers:
                await server.do({"probe": "main-1", "purpose": "startup", "passes": False})
            clients = [one.containers.running("main-1") for one in servers]
            sent = Counter()
            requesting = asyncio.create_task(self._request(clients, servers, sent))
            stack.callback(requesting.cancel)
            yield
            if not self.counts["upgrades"]:  # short histories may end before the first faults
                await self._signal_agents([one for one in _SIGNALS if not self.counts[one]])
            await self._pause()  # the last agents take over
            if not requesting.cancel():
                requesting.result()
            with suppress(TimeoutError):
                await _until(lambda: all(one.requests.total() == sent[one] for one in clients))
            for runtime, server, client in zip(AGENTS, servers, clients, strict=True):
                self.counts["requests"] += client.requests.total()
                failed = [f"{count} times: {text}" for text, count in client.requests.items() if text != _SUCCESS]
                if missing := sent[client] - client.requests.total():
                    failed.append(f"{missing} requests have no result")
                self.violations += [f"{runtime}: {text}" for text in server.containers.violations + failed]

    async def _request(self, clients, servers, sent):
        while True:
            for client, server in itertools.product(clients, servers):
                client.send("get", 0, f"http://{server.name}.default.svc.cluster.local.")
                sent[client] += 1
            await asyncio.sleep(_REQUEST_EVERY_S)
