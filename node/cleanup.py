"""Removes all pods of an agent that no longer runs: their processes, control groups, networks, mounts and logs.

``qd uninstall`` runs this as ``python -m node.cleanup``. It needs no control plane and no certificate.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

import click

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.rand import SystemRand
from node.layout import Layout
from node.rules.reserves import RESERVED
from node.runtime.base import ContainerRuntimeError, Runtime
from node.runtime.cri.runtime import CriRuntime
from node.runtime.process import ProcessRuntime
from node.storage.device_volumes import release_devices
from node.storage.shared_memory_volumes import release_shared_memory

__all__ = ["remove_pods"]

_START_S: Final = 60.0
#: The time between SIGTERM and SIGKILL, as at a shutdown with the default ``--shutdown-grace``.
_GRACE_S: Final = 10.0


async def remove_pods(runtime: Runtime, layout: Layout) -> None:
    """Stop and remove the pods that have a directory in ``layout``. Other pods of the runtime are left alone.

    Raises:
        ConfigError: the container runtime does not answer.
        ContainerRuntimeError, OSError: a pod cannot be removed.
    """
    try:
        try:
            async with asyncio.timeout(_START_S):
                await runtime.start()
        except TimeoutError as error:
            raise ConfigError("the container runtime does not answer; start it, and try again") from error
        uids = layout.pod_uids()
        containers = [one for one in runtime.list_containers() if one.pod_uid in uids]
        await asyncio.gather(*(runtime.stop_container(one.id, _GRACE_S) for one in containers))
        for uid in uids:
            await release_devices(layout, uid)
            release_shared_memory(layout, uid)
            await runtime.remove_pod_sandbox(uid)
    finally:
        with keep_cancellation():
            await runtime.close()


@click.command()
@click.option("--state-dir", required=True, type=click.Path(path_type=Path, exists=True, file_okay=False))
@click.option("--runtime", default="process", help="As for the agent.")
@click.option("--cri-socket", default="unix:///run/containerd/containerd.sock", help="As for the agent.")
def main(state_dir: Path, runtime: str, cri_socket: str) -> None:
    """Remove all pods of a stopped agent."""

    async def remove() -> None:
        layout, clock = Layout(state_dir), SystemClock()
        if runtime == "cri":
            await remove_pods(CriRuntime(cri_socket, layout, clock=clock), layout)
        else:
            await remove_pods(ProcessRuntime(layout, clock=clock, rand=SystemRand(), reserved=RESERVED), layout)

    try:
        asyncio.run(remove())
    except (ConfigError, ContainerRuntimeError, OSError) as error:
        raise click.ClickException(str(error)) from error


if __name__ == "__main__":
    main()
