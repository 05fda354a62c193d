"""Serves ``kubectl exec`` and ``kubectl attach`` on this node. Exec runs a command in a container, and attach connects
to the container's own output.

The server buffers only one message in each direction. So a command waits while its client reads slowly, and a client
waits while the command reads slowly.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from typing import Any, Final

from controlplane.base.clock import Clock, wait_event
from controlplane.base.errors import Code, StatusError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.pb.quarterdeck.v1.api_pb2 import ExecInput, ExecOutput, ExecStart
from node.runtime import logs
from node.runtime.base import STDERR, Command, ContainerRuntimeError, ContainerState, Runtime
from node.runtime.execute import write_all

__all__ = ["ExecServer"]

#: The maximum number of commands and attached clients at the same time.
_OPEN_MAX: Final = 100
#: The time between the hang-up signal to a command whose client has disconnected, and the kill.
_HANG_UP_S: Final = 1.0
#: The polling interval for the output of a terminal. It is short, because users wait for the echo of their input.
_TYPIST_POLL_S: Final = 0.02
#: A client that is detached at the end of its input still gets the output of this time.
_DETACH_S: Final = 1.0

Write = Callable[[ExecOutput], Awaitable[None]]


class ExecServer:
    """Serves exec and attach calls. ``find`` returns the ID of the container that the first message names. It raises
    StatusError."""

    def __init__(self, find: Callable[[ExecStart], str], runtime: Runtime, clock: Clock) -> None:
        self._find = find
        self._runtime = runtime
        self._clock = clock
        self._open = 0

    async def serve(self, inputs: AsyncIterator[ExecInput], write: Write) -> None:
        """Serve one call until the command has ended. The caller cancels this method when the client has disconnected.

        Raises:
            StatusError: the command cannot run.
        """
        first = await anext(aiter(inputs), ExecInput())
        if not first.HasField("start"):
            raise StatusError(Code.INVALID_ARGUMENT, "the first message must start a command")
        if self._open >= _OPEN_MAX:
            raise StatusError(
                Code.RESOURCE_EXHAUSTED, f"this node already runs {_OPEN_MAX} commands for clients, which is the limit"
            )
        container_id = self._find(first.start)
        self._open += 1
        try:
            with _refusals():
                if first.start.command:
                    await self._run(container_id, first.start, inputs, write)
                else:
                    await self._attach(container_id, first.start, inputs, write)
        finally:
            self._open -= 1

    async def _run(self, container_id: str, start: ExecStart, inputs: AsyncIterator[ExecInput], write: Write) -> None:
        command = await self._runtime.exec(container_id, list(start.command), stdin=start.stdin, tty=start.tty)
        await self._carry(command, start, inputs, write)

    async def _carry(self, command: Command, start: ExecStart, inputs: AsyncIterator[ExecInput], write: Write) -> None:
        try:
            async with _beside(_feed(command, inputs, stdin=start.stdin)):
                await write(ExecOutput(started=True))
                async for which, data in command.output():
                    await write(ExecOutput(stderr=data) if which == STDERR else ExecOutput(stdout=data))
            await write(ExecOutput(exit_code=command.exit_code))
        finally:
            with keep_cancellation():
                try:
                    if not command.ended.is_set():
                        command.hang_up()
                        await wait_event(command.ended, self._clock, _HANG_UP_S)
                finally:
                    with keep_cancellation():
                        await command.end()

    async def _attach(
        self, container_id: str, start: ExecStart, inputs: AsyncIterator[ExecInput], write: Write
    ) -> None:
        """Send the container's output from now on, until the container ends or the client is detached. If the runtime
        provides no streams, read the output from the log, which contains both stdout and stderr."""
        info = self._runtime.status(container_id)
        if info.state is not ContainerState.RUNNING:
            raise StatusError(Code.INVALID_ARGUMENT, f"container {info.name} is not running")
        if start.tty and not info.tty:
            why = f'container {info.name} has no terminal to attach to: set "tty: true" in the container, or use exec'
            raise StatusError(Code.INVALID_ARGUMENT, why)
        streams = await self._runtime.attach(container_id, stdin=start.stdin, tty=start.tty)
        if streams is not None:
            await self._carry(streams, start, inputs, write)
            return
        typing = ExitStack()
        stdin = self._runtime.open_stdin(container_id) if start.stdin else -1
        if stdin >= 0:
            typing.callback(os.close, stdin)
        run = asyncio.get_running_loop().create_task(self._runtime.wait(container_id))
        detached = asyncio.Event()
        try:
            printed = info.log_path.stat().st_size  # read the size before the container gets any input
            async with _beside(self._pour(container_id, stdin, typing, inputs, detached)):
                await write(ExecOutput(started=True))
                poll_s = _TYPIST_POLL_S if info.tty else logs.FOLLOW_POLL_S
                async for data in logs.follow(
                    info.log_path,
                    printed,
                    ended=lambda: run.done() or detached.is_set(),
                    clock=self._clock,
                    poll_s=poll_s,
                ):
                    await write(ExecOutput(stdout=data))
            await write(ExecOutput(exit_code=run.result().exit_code if run.done() else 0))
        finally:
            run.cancel()
            typing.close()
            with keep_cancellation():
                if start.stdin:
                    await self._runtime.end_stdin(container_id)

    async def _pour(
        self,
        container_id: str,
        stdin: int,
        typing: ExitStack,
        inputs: AsyncIterator[ExecInput],
        detached: asyncio.Event,
    ) -> None:
        """Forward the client's input and window size to the container. ``typing`` closes ``stdin``. As in containerd,
        the end of that input detaches the client, unless it also ends the container's input."""
        async for message in inputs:
            match message.WhichOneof("input"):
                case "size":
                    self._runtime.resize(container_id, message.size.width, message.size.height)
                case "stdin" if stdin >= 0:
                    await write_all(stdin, message.stdin)
                case "eof" if stdin >= 0:
                    stdin = -1
                    typing.close()
                    if not await self._runtime.end_stdin(container_id):
                        await self._clock.sleep(_DETACH_S)
                        detached.set()


async def _feed(command: Command, inputs: AsyncIterator[ExecInput], *, stdin: bool) -> None:
    """Forward the client's input to a command, as fast as the command reads."""
    async for message in inputs:
        match message.WhichOneof("input"):
            case "size":
                command.resize(message.size.width, message.size.height)
            case "stdin" if stdin:
                await command.write(message.stdin)
            case "eof" if stdin:
                await command.end_input()
                stdin = False
    if stdin:
        await command.end_input()


@asynccontextmanager
async def _beside(work: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run a task during the ``with`` block, and cancel the task at the end."""
    task = asyncio.get_running_loop().create_task(work)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait({task})
    if not task.cancelled():
        task.result()


@contextmanager
def _refusals() -> Iterator[None]:
    try:
        yield
    except ContainerRuntimeError as error:
        raise StatusError(Code.INVALID_ARGUMENT, str(error)) from error
