"""A process prints the errors of finalizers only if they matter."""

from __future__ import annotations

import subprocess
import sys

import pytest

_CLOSES_WHILE_ACCEPTING = """
import asyncio, gc, socket
from controlplane.base.processes.process import setup_logging

class Broken:
    def __del__(self):
        raise ValueError("a real fault")

async def main():
    for turns in range(5):
        server = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0)
        with socket.create_connection(server.sockets[0].getsockname()):
            for _ in range(turns):
                await asyncio.sleep(0)
            server.close()
            await asyncio.sleep(0.01)

setup_logging()
asyncio.run(main())
gc.collect()
Broken()
"""


@pytest.mark.provokes("a real fault")
def test_a_connection_that_arrives_while_its_server_closes_leaves_no_traceback() -> None:
    done = subprocess.run([sys.executable, "-c", _CLOSES_WHILE_ACCEPTING], capture_output=True, text=True, check=True)
    assert done.stderr.count("Traceback") == 1
    assert "a real fault" in done.stderr
