"""Makes the node's pod range local to this host in the kernel's routing table, so that other hosts can connect to pods.

The kernel then answers ARP requests for each address of the range, so all hosts in the same network segment can connect
to the pods. Processes can bind each address without further configuration. On Linux, 127.x has this property by
default. This module provides it for other ranges. It needs root (CAP_NET_ADMIN) and the program ``ip``.

The routes to the pods of other machines are in ``controlplane.network``.
"""

from __future__ import annotations

import subprocess

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand
from controlplane.client.interface import ObjectSource
from controlplane.network.follower import PodNetwork, SilenceListener
from controlplane.network.kernel import STATE_FOLDER, MachineNetwork
from node.config import AgentConfig

__all__ = ["make_local", "pod_network_of"]

_TIMEOUT_S = 5.0


def make_local(cidr: str) -> None:
    """Make all addresses of the range local to this host. Repeated calls are harmless.

    Raises:
        ConfigError: the command failed. The message contains the reason.
    """
    command = ["ip", "route", "replace", "local", cidr, "dev", "lo"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ConfigError(f"--pod-routes: {' '.join(command)}: {error}; it needs iproute2") from error
    if done.returncode != 0:
        raise ConfigError(f"--pod-routes: {' '.join(command)}: {done.stderr.strip()}; it needs root")


def pod_network_of(
    config: AgentConfig, client: ObjectSource, *, clock: Clock, rand: Rand, on_silence: SilenceListener | None = None
) -> PodNetwork | None:
    """Return the pod network of an agent with ``--pod-network``. Raises ConfigError."""
    if not config.pod_network:
        return None
    return PodNetwork(
        client,
        MachineNetwork(config.state_dir / STATE_FOLDER, cni_folder=config.cni_folder),
        config.host_ip,
        config.pod_network,
        clock=clock,
        rand=rand,
        always_tunnel=config.always_tunnel,
        containers=config.runtime == "cri",
        kernel_proxy=config.proxy and config.proxy_mode == "nftables",
        on_silence=on_silence,
        dead_s=config.reset_after_s,
    )
