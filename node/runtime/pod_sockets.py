"""Creates sockets in the network namespace of a pod, with which the agent connects to the pod's localhost.

A socket stays in the namespace in which it was created. As root, a short-lived thread joins the namespace. Without
root, a helper process does, because a process with threads cannot join the pod's user namespace.
"""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from node.runtime.helper.linux import setns
from node.runtime.mounts import helper_command, python_environment

__all__ = ["THIS_NETWORK", "in_new_thread", "socket_beside"]


THIS_NETWORK: Final = "/proc/thread-self/ns/net"
_HELPER_S: Final = 10.0


def in_new_thread[T](work: Callable[[], T]) -> asyncio.Future[T]:
    """Run a function in a thread that ends afterwards. So the function may move its thread to another namespace."""
    executor = ThreadPoolExecutor(1)
    try:
        return asyncio.wrap_future(executor.submit(work))
    finally:
        executor.shutdown(wait=False)


async def socket_beside(pid: int, family: int) -> socket.socket | None:
    """Return a new TCP socket in the network of a process. None if that is the agent's network. Raises OSError."""
    return await in_new_thread(lambda: _socket_beside(pid, family))


def _socket_beside(pid: int, family: int) -> socket.socket | None:
    with open(f"/proc/{pid}/ns/net", "rb") as network:
        if os.path.samestat(os.fstat(network.fileno()), os.stat(THIS_NETWORK)):
            return None
        try:
            setns(network.fileno())
        except PermissionError:
            return _from_helper(network.fileno(), family)
        return socket.socket(family)


def _from_helper(network: int, family: int) -> socket.socket:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        argv, env = helper_command("--socket", str(int(family))), python_environment()
        try:
            subprocess.run(argv, stdin=network, stdout=theirs.fileno(), env=env, timeout=_HELPER_S, check=False)
        except subprocess.TimeoutExpired as error:
            raise TimeoutError from error
        theirs.close()
        said, descriptors, _, _ = socket.recv_fds(ours, 1024, 1)
    if not descriptors:
        raise OSError(f"cannot enter the pod's network: {said.decode(errors='replace')}")
    return socket.socket(fileno=descriptors[0])
