"""Starts and stops the process that serves Ingresses. This part runs in the agent."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import Final

import psutil
from prometheus_client.core import GaugeMetricFamily

from controlplane.base.clock import Clock, run_until_first, wait_event
from controlplane.base.rand import Rand
from controlplane.base.timing.default_timeouts import HUNG_S, PROGRESS_S
from controlplane.client.interface import ObjectSource
from node.config import AgentConfig
from node.exposition import families_text
from node.ingress.metrics_link import DESCRIPTOR_VARIABLE, MetricsLink
from node.ingress.view_relay import RELAY_VARIABLE, ViewRelay
from node.ingress.watch import IngressWatch
from node.proxy.silence import SilentMachines

__all__ = ["LINGER", "IngressProcess", "server_argv"]

log = logging.getLogger("quarterdeck.ingress")

#: At this signal, the server outlives its agent for a short time, until the server of the next agent listens.
LINGER: Final = signal.SIGUSR1
#: The shortest time between two checks. It limits the rate of restarts, and the work for many changes.
_PAUSE_S: Final = 0.5
#: The interval at which a running server is checked.
_CHECK_S: Final = PROGRESS_S
#: A server that has not begun to show progress after this time hangs.
_START_S: Final = 60.0
#: A server that uses more memory is replaced, so that clients cannot take the memory of the node.
MEMORY_BYTES_MAX = 1024**3
#: The time for the server to end before it is killed, and the interval at which this is checked.
_STOP_S: Final = 5.0
_STOP_STEP_S: Final = 0.05
_UP = GaugeMetricFamily(
    "quarterdeck_ingress_up", "1 if the node's Ingress server reports its metrics. Absent on nodes without Ingresses."
)


def server_argv(config: AgentConfig) -> list[str]:
    """Return the command line of the server of an agent."""
    tls = config.tls
    return [
        sys.executable, "-m", "node.ingress", "--name", config.name, "--address", config.host_ip,
        "--endpoints", ",".join(config.endpoints), "--log-level", config.log_level,
        *([] if config.discover else ["--no-discover"]),
        *(["--tls-ca", str(tls.ca), "--tls-cert", str(tls.cert), "--tls-key", str(tls.key)] if tls else []),
    ]  # fmt: skip


class IngressProcess:
    """Runs ``argv`` while the node with the address ``ip`` has Ingresses, and restarts it if it ends or hangs.

    The process gets the silent machines on its standard input, one line for each change. It ends when that input is
    closed, which also happens if the agent is killed. It writes a dot to its standard output every second.
    ``relay`` passes the agent's view on to it. ``variables`` are added to its environment.
    """

    def __init__(
        self,
        client: ObjectSource,
        ip: str,
        argv: Sequence[str],
        *,
        clock: Clock,
        rand: Rand,
        silence: SilentMachines | None = None,
        relay: ViewRelay | None = None,
        variables: Mapping[str, str] | None = None,
    ) -> None:
        self._variables = variables or {}
        self._relay = relay
        self._argv = argv
        self._clock = clock
        self._changed = asyncio.Event()
        self.watch = IngressWatch(client, ip, self._changed.set, clock=clock, rand=rand)
        self._process: subprocess.Popen[bytes] | None = None
        self._link: MetricsLink | None = None
        self._silence = silence or SilentMachines()
        self._silence.on_change(self._tell_silence)
        #: The state that the process has got, and the rest of its line if the pipe was full.
        self._told = self._unsent = b""
        #: How long the process has written nothing, without the pauses of this one, and the limit for that.
        self._quiet_s = 0.0
        self._quiet_s_max = _START_S
        self._checked_s = 0.0
        #: Whether the next process accepts the objects of a replica without a quorum.
        self.lists_stale = False

    @property
    def pid(self) -> int | None:
        """The ID of the last started process. None if it has been stopped."""
        return self._process.pid if self._process is not None else None

    async def metrics(self) -> bytes:
        """Return the metrics of the process in Prometheus' text format. This never waits long, and never fails."""
        text = await self._link.text() if self._link is not None else None
        if text is None and not self.watch.served():
            return b""
        return families_text([(_UP, "", int(text is not None))]) + (text or b"")

    async def run(self) -> None:
        """Follow the Ingresses until cancelled. Call :meth:`stop` afterwards."""
        while True:
            try:
                await run_until_first(self.watch.run(), self._follow())
            except Exception as error:  # neither an Ingress nor a lack of memory for the process may stop the agent
                log.error("event=ingress-process-failed error=%r", error, exc_info=not isinstance(error, OSError))
            await self._clock.sleep(_CHECK_S)

    async def stop(self, *, leave: bool = False) -> None:
        """End the process. If ``leave`` is true, it serves until the next agent has started another one."""
        process, link, self._link = self._process, self._link, None
        if self._relay is not None:
            self._relay.close()
        if link is not None:
            await link.close()
        if process is None:
            return
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdout.close()
        if leave:
            process.send_signal(LINGER)
        process.stdin.close()
        deadline_s = self._clock.monotonic() + _STOP_S
        while not leave and process.poll() is None:
            if self._clock.monotonic() >= deadline_s:
                process.kill()
            await self._clock.sleep(_STOP_STEP_S)
        self._process = None

    async def _follow(self) -> None:
        while True:
            self._changed.clear()
            if self._process is not None and (code := self._process.poll()) is not None:
                log.warning("event=ingress-process-ended code=%d", code)
                await self.stop()
            if self._process is not None and psutil.Process(self._process.pid).memory_info().rss > MEMORY_BYTES_MAX:
                log.warning("event=ingress-process-too-large bytes_max=%d", MEMORY_BYTES_MAX)
                await self.stop()
            if self._process is not None and self._hangs(self._process):
                log.warning("event=ingress_process_hangs pid=%d", self._process.pid)
                self._process.kill()
                await self.stop()
            if not self.watch.served():
                await self.stop()
            elif self._process is None:
                await self.stop()  # a failed start leaves its link behind
                self._start()
            self._tell_silence()
            await self._clock.sleep(_PAUSE_S)
            if self._process is None:
                await self._changed.wait()
            else:
                await wait_event(self._changed, self._clock, _CHECK_S - _PAUSE_S)

    def _hangs(self, process: subprocess.Popen[bytes]) -> bool:
        assert process.stdout is not None
        now_s = self._clock.monotonic()
        if (process.stdout.read() or b"").endswith(b"."):
            self._quiet_s = PROGRESS_S  # the dot may be this old
            self._quiet_s_max = HUNG_S
        else:
            self._quiet_s += min(now_s - self._checked_s, _CHECK_S)
        self._checked_s = now_s
        return self._quiet_s >= self._quiet_s_max

    def _start(self) -> None:
        self._link = MetricsLink(self._clock)
        sockets = {DESCRIPTOR_VARIABLE: self._link.theirs}
        with ExitStack() as stack:
            stack.enter_context(self._link.theirs)
            if self._relay is not None:
                sockets[RELAY_VARIABLE] = stack.enter_context(self._relay.open())
            self._process = subprocess.Popen(
                [*self._argv, *(["--stale-lists"] if self.lists_stale else [])],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env={**os.environ, **self._variables, **{name: str(one.fileno()) for name, one in sockets.items()}},
                pass_fds=[one.fileno() for one in sockets.values()],
                start_new_session=True,  # so the process does not get the Ctrl-C that is meant for the agent
            )
        for pipe in filter(None, (self._process.stdin, self._process.stdout)):
            os.set_blocking(pipe.fileno(), False)
        self._quiet_s = 0.0
        self._quiet_s_max = _START_S
        self._told = self._unsent = b""
        log.info("event=ingress-process-started pid=%d", self._process.pid)

    def _tell_silence(self) -> None:
        """Send the silent machines to the process. If it does not read, the next call continues."""
        pipe = self._process.stdin if self._process is not None else None
        state = self._silence.encode()
        with suppress(BlockingIOError, BrokenPipeError):  # a process that has ended is replaced
            while pipe is not None and not pipe.closed and (self._unsent or self._told != state):
                if not self._unsent:
                    self._told = self._unsent = state
                self._unsent = self._unsent[os.write(pipe.fileno(), self._unsent) :]
