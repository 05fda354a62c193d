"""Helpers that ``test_process`` shares with other test files."""

from __future__ import annotations

import dataclasses
import os

from node.runtime import procs
from node.runtime.base import ContainerConfig, ContainerInfo, SandboxConfig
from node.runtime.process import ProcessRuntime

UID = "uid-a"


async def run(runtime: ProcessRuntime, *argv: str, attempt: int = 0, **fields: object) -> ContainerInfo:
    await runtime.run_pod_sandbox(SandboxConfig(UID, "default", "a", "a", "127.130.1.2"))
    env = {"PATH": os.environ["PATH"], "POD_IP": "127.130.1.2"}
    config = dataclasses.replace(ContainerConfig("main", attempt, "host", argv, env), **fields)  # type: ignore[arg-type]
    return await runtime.start_container(await runtime.create_container(UID, config))


def alive(pid: int) -> bool:
    return procs.identity_of(pid) is not None
