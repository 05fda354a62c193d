"""Commands that clients run in containers, with small real processes."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.errors import StatusError
from controlplane.pb.quarterdeck.v1.api_pb2 import ExecInput, ExecOutput, ExecStart, TerminalSize
from node.layout import Layout
from node.runtime import procs
from node.runtime.base import ContainerConfig, SandboxConfig
from node.runtime.process import ProcessRuntime
from node.serving import exec as serving
from node.serving.exec import ExecServer
from tests.unit.node.support import python
from tests.waiting import eventually


class Client:
    """One call of a client, and the output received so far."""

    def __init__(self, exec_: ExecServer, **start: Any) -> None:
        self._inputs: asyncio.Queue[ExecInput | None] = asyncio.Queue()
        self.send(start=ExecStart(**start))
        self.outputs: list[ExecOutput] = []
        self.reads = asyncio.Event()
        self.reads.set()
        self.call = asyncio.create_task(exec_.serve(self._messages(), self._take))

    def send(self, **message: Any) -> None:
        self._inputs.put_nowait(ExecInput(**message))

    def close(self) -> None:
        self._inputs.put_nowait(None)

    async def _messages(self) -> AsyncIterator[ExecInput]:
        while (message := await self._inputs.get()) is not None:
            yield message

    async def _take(self, output: ExecOutput) -> None:
        await self.reads.wait()
        self.outputs.append(output)

    @property
    def stdout(self) -> bytes:
        return b"".join(output.stdout for output in self.outputs)

    @property
    def stderr(self) -> bytes:
        return b"".join(output.stderr for output in self.outputs)

    async def ended(self) -> int:
        await asyncio.wait_for(self.call, 60)
        assert self.outputs[-1].HasField("exit_code")
        return self.outputs[-1].exit_code


Container = Callable[..., Any]


@pytest.fixture
def container(process_runtime: ProcessRuntime) -> Container:
    """Start a container, and return the object that serves its clients."""

    async def start(*argv: str, **fields: Any) -> ExecServer:
        await process_runtime.run_pod_sandbox(SandboxConfig("u", "default", "a", "a", "127.130.1.2"))
        env = {"PATH": os.environ["PATH"], "COLOUR": "red", "dotted.name": "kept"}
        config = ContainerConfig("main", 0, "host", argv or ("sleep", "60"), env, **fields)
        container_id = await process_runtime.create_container("u", config)
        await process_runtime.start_container(container_id)
        return ExecServer(lambda _: container_id, process_runtime, SystemClock())

    return start


async def test_a_command_has_the_containers_surroundings_and_tells_how_it_ended(container: Container) -> None:
    exec_ = await container(open_files_max=321, nice=3)
    script = "echo $COLOUR $(ulimit -n) $(nice); pwd; echo wrong >&2; exit 3"
    client = Client(exec_, command=["sh", "-c", script])
    assert await client.ended() == 3
    assert client.outputs[0].started
    first, second = client.stdout.decode().splitlines()
    assert (first, client.stderr) == (f"red 321 {min(os.nice(0) + 3, 19)}", b"wrong\n")
    assert second.endswith("/main")


async def test_a_megabyte_comes_back_unharmed(container: Container) -> None:
    client = Client(await container(), command=["cat"], stdin=True)
    sent = os.urandom(1 << 20)
    for begin in range(0, len(sent), 1 << 16):
        client.send(stdin=sent[begin : begin + (1 << 16)])
    client.send(eof=True)
    assert await client.ended() == 0
    assert client.stdout == sent


async def test_without_input_a_command_reads_its_end(container: Container) -> None:
    client = Client(await container(), command=["cat"])
    client.send(stdin=b"not asked for")
    assert (await client.ended(), client.stdout) == (0, b"")


async def test_a_command_may_end_before_it_has_read_its_input(container: Container) -> None:
    client = Client(await container(), command=["head", "-c", "1"], stdin=True)
    for _ in range(20):
        client.send(stdin=b"x" * (1 << 16))
    assert (await client.ended(), client.stdout) == (0, b"x")


async def test_a_command_waits_for_a_client_that_does_not_read(container: Container) -> None:
    client = Client(await container(), command=["sh", "-c", "yes | head -c 1000000; echo done >&2"])
    client.reads.clear()
    await asyncio.sleep(0.2)
    assert client.outputs == []
    assert not client.call.done()
    client.reads.set()
    assert (await client.ended(), len(client.stdout), client.stderr) == (0, 1_000_000, b"done\n")


async def test_a_terminal_has_a_size_and_a_keyboard(container: Container) -> None:
    client = Client(await container(), command=["sh"], stdin=True, tty=True)
    client.send(size=TerminalSize(width=132, height=43))
    # The second shell prints that it has started. A key that the first shell receives between two commands has no
    # effect.
    client.send(stdin=b"PS1=; stty size; tty; echo $TERM; sh -c 'echo there; exec sleep 60'\n")
    await eventually(lambda: b"xterm\r\nthere\r\n" in client.stdout)
    assert b"43 132\r\n/dev/pts/" in client.stdout
    client.send(stdin=b"\x03")  # Ctrl-C ends the sleep and not the shell
    client.send(stdin=b"echo $((6*7))\n")
    await eventually(lambda: b"42\r\n" in client.stdout)
    client.send(eof=True)
    await client.ended()


async def test_a_terminal_keeps_variables_that_no_shell_has(container: Container) -> None:
    client = Client(await container(), command=["env"], tty=True)
    await client.ended()
    assert b"dotted.name=kept\r\n" in client.stdout


@pytest.mark.parametrize("tty", [False, True])
async def test_all_that_a_command_started_ends_when_its_client_goes(container: Container, tty: bool) -> None:
    exec_ = await container()
    script = "setsid sleep 61 & setsid -f sleep 62; sleep 63 & echo $$ $!; wait"
    client = Client(exec_, command=["sh", "-c", script], tty=tty)
    await eventually(lambda: b"\n" in client.stdout)
    mark = procs.environment_of(int(client.stdout.split()[0]))[procs.COMMAND_MARKER]
    client.call.cancel()
    await asyncio.wait({client.call})
    assert procs.kill_marked(frozenset((mark,)), procs.COMMAND_MARKER) == 0


async def test_a_command_is_told_that_its_client_has_gone(
    container: Container, layout: Layout, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(serving, "_HANG_UP_S", 60.0)
    said = layout.container_dir("u", "main") / "said"
    client = Client(
        await container(), command=["sh", "-c", f"trap 'echo bye > {said}; exit' HUP; echo; sleep 60 & wait"]
    )
    await eventually(lambda: client.stdout)
    client.call.cancel()
    await asyncio.wait({client.call})
    assert said.read_text() == "bye\n"


async def test_a_command_ends_with_its_container(container: Container, process_runtime: ProcessRuntime) -> None:
    client = Client(await container(), command=["sh", "-c", "echo on; exec sleep 60"])
    await eventually(lambda: client.stdout)
    (info,) = process_runtime.list_containers()
    await process_runtime.stop_container(info.id, 0)
    assert await client.ended() == 137
    refused = Client(ExecServer(lambda _: info.id, process_runtime, SystemClock()), command=["true"])
    with pytest.raises(StatusError, match="container main is not running"):
        await refused.call


@pytest.mark.parametrize("tty", [False, True])
async def test_a_command_that_cannot_be_run_is_refused(container: Container, tty: bool) -> None:
    exec_ = await container()
    for argv, why in ((["no-such"], "cannot run 'no-such': No such file"), (["echo", "a\0b"], "null byte")):
        with pytest.raises(StatusError, match=why):
            await Client(exec_, command=argv, tty=tty).call


async def test_there_is_a_limit_on_commands_at_once(container: Container, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serving, "_OPEN_MAX", 1)
    exec_ = await container()
    first = Client(exec_, command=["sleep", "60"])
    await eventually(lambda: first.outputs)
    with pytest.raises(StatusError, match="already runs 1 commands"):
        await Client(exec_, command=["true"]).call
    first.call.cancel()
    await asyncio.wait({first.call})
    assert await Client(exec_, command=["true"]).ended() == 0


async def test_attached_is_who_sees_what_the_container_prints_and_types_into_it(container: Container) -> None:
    exec_ = await container("sh", "-c", "echo before; while read line; do echo got $line; done", stdin=True)
    early = Client(exec_, stdin=True)
    await eventually(lambda: early.outputs)
    early.send(stdin=b"one\n")
    await eventually(lambda: b"got one\n" in early.stdout)
    early.call.cancel()  # the container keeps reading
    late = Client(exec_, stdin=True)
    await eventually(lambda: late.outputs)
    late.send(stdin=b"two\n")
    await eventually(lambda: late.stdout)
    assert late.stdout == b"got two\n"
    late.call.cancel()


async def test_a_container_with_a_terminal_is_attached_to_like_any_other_shell(container: Container) -> None:
    """Regression: `kubectl run -it` and `kubectl debug -it` had no prompt, no Ctrl-C and no window size."""
    client = Client(await container("sh", stdin=True, tty=True), stdin=True, tty=True)
    await eventually(lambda: client.outputs)
    client.send(size=TerminalSize(width=101, height=23))
    client.send(stdin=b"PS1=; stty size; tty; sh -c 'echo there; exec sleep 60'\n")
    await eventually(lambda: b"\nthere\r\n" in client.stdout)
    client.send(stdin=b"\x03")  # Ctrl-C ends the sleep and not the shell
    client.send(stdin=b"echo $((6*7)); exit 5\n")
    assert await client.ended() == 5
    assert b"23 101\r\n/dev/pts/" in client.stdout
    assert b"\n42\r\n" in client.stdout


async def test_input_that_a_container_takes_once_ends_with_that_of_its_first_client(container: Container) -> None:
    """Regression: `kubectl run -i … -- wc -c <file` never ended."""
    counting = await container("sh", "-c", "wc -c; exec sleep 0.2", stdin=True, stdin_once=True)
    client = Client(counting, stdin=True)
    for _ in range(40):
        client.send(stdin=b"x" * 10_000)
    client.send(eof=True)
    assert (await client.ended(), client.stdout) == (0, b"400000\n")


async def test_such_input_ends_too_when_the_client_vanishes(
    container: Container, process_runtime: ProcessRuntime
) -> None:
    client = Client(await container("sh", "-c", "cat; echo over", stdin=True, stdin_once=True), stdin=True)
    await eventually(lambda: client.outputs)
    client.call.cancel()
    (info,) = process_runtime.list_containers()
    async with asyncio.timeout(60):
        assert (await process_runtime.wait(info.id)).exit_code == 0
    assert info.log_path.read_text() == "over\n"


async def test_an_attached_client_learns_how_the_container_ended(container: Container, layout: Layout) -> None:
    waiting = "import os, time\nwhile not os.path.exists('seen'): time.sleep(0.01)\n"
    client = Client(await container(*python(f"{waiting}print('bye'); raise SystemExit(4)")))
    await eventually(lambda: client.outputs)
    (layout.container_dir("u", "main") / "seen").touch()
    assert (await client.ended(), client.stdout) == (4, b"bye\n")


async def test_an_attached_client_sees_the_answer_to_what_it_typed_at_once(
    container: Container, process_runtime: ProcessRuntime
) -> None:
    """Regression: output that the container printed before the client was told of the connection was lost."""
    client = Client(await container("cat", stdin=True), stdin=True)
    client.reads.clear()
    client.send(stdin=b"typed\n")
    (info,) = process_runtime.list_containers()
    await eventually(lambda: info.log_path.read_text())
    client.reads.set()
    await eventually(lambda: client.stdout)
    assert client.stdout == b"typed\n"
    client.call.cancel()


async def test_an_attached_client_learns_that_too_when_the_pod_has_gone_by_then(
    container: Container, process_runtime: ProcessRuntime
) -> None:
    """Regression: a client that was attached to a container of a deleted pod was told that there is no such
    container."""
    client = Client(await container(stdin=True), stdin=True)
    await eventually(lambda: client.outputs)
    client.reads.clear()
    (info,) = process_runtime.list_containers()
    await process_runtime.stop_container(info.id, 0)
    await process_runtime.remove_pod_sandbox("u")
    client.reads.set()
    assert await client.ended() == 137


@pytest.mark.parametrize(
    ("asked", "why"), [({"stdin": True}, 'set "stdin: true" in the container'), ({"tty": True}, "no terminal")]
)
async def test_what_a_container_does_not_have_is_refused_to_the_attached(
    container: Container, asked: dict[str, bool], why: str
) -> None:
    with pytest.raises(StatusError, match=re.escape(why)):
        await Client(await container(), **asked).call


async def test_the_end_of_its_input_detaches_a_client_unless_the_container_has_stdin_once(
    container: Container, process_runtime: ProcessRuntime
) -> None:
    """Regression: `echo text | kubectl run -i --leave-stdin-open …` never ended."""
    client = Client(await container("cat", stdin=True), stdin=True)
    client.send(stdin=b"typed\n")
    client.send(eof=True)
    assert await client.ended() == 0
    (info,) = process_runtime.list_containers()
    assert info.state.name == "RUNNING"
    await eventually(lambda: info.log_path.read_text() == "typed\n")
