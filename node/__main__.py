"""``python -m node``: the command line of the node agent."""

from __future__ import annotations

import gc

from controlplane.base.host.system import exit_unless_linux, is_shutting_down

if __name__ == "__main__":
    exit_unless_linux("python -m node")
    gc.disable()  # imports leave no garbage, and collections would take a tenth of the start

import asyncio
import logging
import os
import signal
import sys
from functools import partial
from pathlib import Path

import click

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.processes.options import parse_seconds
from controlplane.base.processes.process import LEVELS, raise_open_files_limit, setup_logging
from controlplane.base.processes.signals import STOP_S, on_signals
from controlplane.base.rand import SystemRand
from controlplane.base.security.plaintext import check_loopback, insecure_option
from controlplane.base.timing.default_timeouts import PULSE_DEAD_S
from controlplane.network.kernel import CNI_FOLDER
from controlplane.transport.tls import TlsFiles
from node.agent import Agent
from node.config import PROXY_MODES, RUNTIMES, AgentConfig, parse_capacity, parse_labels, parse_taint
from node.rules.pressure import SIGNALS, parse_soft_thresholds, parse_thresholds
from node.rules.reserves import RESERVED, parse_reserved
from node.rules.shutdown import parse_periods
from node.runtime import procs

log = logging.getLogger("quarterdeck.agent")


async def _serve(config: AgentConfig) -> None:
    agent = Agent(config, clock=SystemClock(), rand=SystemRand())

    def terminate() -> None:
        if is_shutting_down():
            agent.shut_down()
        agent.stop()

    on_signals(
        {
            signal.SIGTERM: terminate,
            signal.SIGINT: agent.stop,
            signal.SIGPWR: agent.shut_down,
            signal.SIGUSR1: partial(agent.stop, leave_pods=True),
        },
        limit_s=STOP_S,
        while_busy=True,
    )
    await agent.run()


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--name", required=True, help="The node's name.")
@click.option("--endpoints", required=True, help="HOST:PORT of every control-plane replica, separated by commas.")
@click.option(
    "--state-dir",
    required=True,
    type=click.Path(path_type=Path),
    help="Directory for the state of pods and their logs.",
)
@click.option("--listen", default="127.0.0.1:0", show_default=True, help="Address of the agent's gRPC service.")
@click.option("--metrics-listen", default="127.0.0.1:0", show_default=True, help="Address of /metrics and /readyz.")
@click.option("--label", "labels", multiple=True, metavar="KEY=VALUE", help="A label of the node; repeatable.")
@click.option(
    "--capacity",
    default="",
    metavar="NAME=QUANTITY,...",
    help="Resources that pods can use. Default: all of the machine's.",
)
@click.option("--taint", "taints", multiple=True, metavar="KEY[=VALUE]:EFFECT", help="A taint; repeatable.")
@click.option("--provider-id", default="", metavar="ID", help="The machine's id in its cloud, such as hcloud://123.")
@click.option(
    "--pod-manifest-path", "manifests", type=click.Path(path_type=Path), help="A directory of static pods' manifests."
)
@click.option(
    "--leave-pods/--stop-pods", default=True, show_default=True, help="Whether the pods keep running after SIGTERM."
)
@click.option(
    "--proxy/--no-proxy", default=True, show_default=True, help="Serve the addresses and DNS names of Services."
)
@click.option(
    "--proxy-mode",
    default="userspace",
    show_default=True,
    type=click.Choice(PROXY_MODES),
    help="How connections to Services are forwarded.",
)
@click.option("--metrics-on-node-address", is_flag=True, help="Also serve /metrics at the host of --listen.")
@click.option("--api-listen", default="", metavar="HOST:PORT", help="Additional address for the API's Service.")
@click.option(
    "--mounts/--no-mounts", default=True, show_default=True, help="Mount volumes at their mountPath, if possible."
)
@click.option(
    "--pod-routes",
    is_flag=True,
    help="Add a local route for the pod range, so that other machines reach the pods. Needs root.",
)
@click.option(
    "--pod-network",
    default="",
    metavar="CIDR",
    help="The replicas' --cluster-cidr. Connect the pods of all machines, across subnets through VXLAN. Needs root.",
)
@click.option(
    "--reset-connections-after",
    "reset_after_s",
    type=parse_seconds,
    metavar="DURATION",
    default=PULSE_DEAD_S,
    show_default=True,
    help="With --pod-network, seconds until connections to the pods of a silent machine are reset; 2 to 3600.",
)
@click.option("--always-tunnel", is_flag=True, help="With --pod-network, also use VXLAN within the subnet.")
@click.option(
    "--cni-conf-dir",
    "cni_folder",
    default=str(CNI_FOLDER),
    show_default=True,
    type=click.Path(path_type=Path),
    help="Directory for the CNI network of --pod-network, with --runtime cri.",
)
@click.option(
    "--runtime",
    default="process",
    show_default=True,
    type=click.Choice(RUNTIMES),
    help="Run containers as processes, or in containerd or CRI-O.",
)
@click.option("--images", type=click.Path(path_type=Path), help="A directory of image archives, for --runtime process.")
@click.option(
    "--registries",
    type=click.Path(path_type=Path),
    help="Mirrors, credentials and certificates of registries, for --runtime process.  [default: $QD_REGISTRIES, or "
    "/etc/quarterdeck/registries.yaml]",
)
@click.option(
    "--cri-socket",
    default="unix:///run/containerd/containerd.sock",
    show_default=True,
    help="Socket of containerd or CRI-O, for --runtime cri.",
)
@click.option(
    "--pod-logs-dir",
    "pod_logs",
    type=click.Path(path_type=Path),
    help="Container logs for collectors, if the agent may write there; /dev/null: none.  [default: /var/log/pods, "
    "or /var/log/quarterdeck/pods beside a kubelet; none with --runtime process on loopback]",
)
@click.option(
    "--kubelet-port",
    type=click.IntRange(0, 65535),
    help="Also serve the kubelet's metrics at this port, if it is free; 0: none. Needs TLS.  [default: 10250, except "
    "on loopback]",
)
@click.option("--dns-address", default="", help="Address of the node's DNS for pods with their own network.")
@click.option(
    "--discover/--no-discover", default=True, show_default=True, help="Also use replicas that the --endpoints report."
)
# Until its upgrade, a running `qd server` of 0.9.0 restarts the installed agent with this flag.
@click.option("--private-metrics", is_flag=True, hidden=True, expose_value=False)
@click.option("--format-blank-devices", is_flag=True, help="Format the block device of a local volume if it is blank.")
# Until `qd upgrade` restarts it, a `qd server` of 0.9.0 passes this flag to the newly installed agent.
@click.option("--strict-pods", is_flag=True, hidden=True, expose_value=False)
@click.option("--local-node", "is_local", is_flag=True, envvar="QUARTERDECK_LOCAL_NODE", hidden=True)
@click.option("--only-own-user", is_flag=True, hidden=True)
@click.option("--allowed-unsafe-sysctls", default="", metavar="NAME,...", help="Such as kernel.msgmax,net.core.*.")
@click.option(
    "--start-alone/--no-start-alone",
    default=True,
    show_default=True,
    help="After a reboot, start the stateless pods even if no majority of the control-plane replicas answers.",
)
@click.option(
    "--shutdown-grace",
    "shutdown_grace_s",
    type=parse_seconds,
    metavar="DURATION",
    default=10.0,
    show_default=True,
    help="Time for pods to end when the machine shuts down, in seconds.",
)
@click.option(
    "--shutdown-grace-by-priority",
    default="",
    metavar="PRIORITY=SECONDS,...",
    help="At shutdown, end pods by priority, with these grace periods.",
)
@click.option(
    "--reserve",
    default=",".join(RESERVED),
    show_default=True,
    metavar="RESOURCE,...",
    help="Resources that pods cannot take from the control-plane replica and the agent, or none.",
)
@click.option(
    "--eviction-hard",
    default="",
    metavar="SIGNAL<QUANTITY,...",
    help="Evict pods below these values, for example memory.available<100Mi.",
)
@click.option(
    "--eviction-soft",
    default="",
    metavar="SIGNAL<QUANTITY,...",
    help="Evict pods if a value stays below for --eviction-soft-grace-period.",
)
@click.option(
    "--eviction-soft-grace-period",
    default="",
    metavar="SIGNAL=DURATION,...",
    help="Grace periods of --eviction-soft, for example memory.available=1m30s.",
)
@click.option(
    "--eviction-max-pod-grace-period",
    "eviction_pod_grace_s_max",
    default=0,
    show_default=True,
    help="Longest grace period of pods that --eviction-soft evicts, in seconds. Negative: the pod's own.",
)
@click.option(
    "--eviction-pressure-transition-period",
    "eviction_transition_s",
    type=parse_seconds,
    metavar="DURATION",
    default=300.0,
    show_default=True,
    help="Shortest duration of a pressure condition of the node, in seconds.",
)
@click.option(
    "--log-max-bytes",
    "log_bytes_max",
    default=10 * 1024 * 1024,
    show_default=True,
    help="Size at which a container's log is rotated.",
)
@click.option(
    "--log-max-files",
    "log_files_max",
    default=5,
    show_default=True,
    help="Number of log files for each run of a container.",
)
@click.option("--tls-ca", type=click.Path(path_type=Path), help="CA certificate (PEM); turns TLS on.")
@click.option("--tls-cert", type=click.Path(path_type=Path), help="This node's certificate.")
@click.option("--tls-key", type=click.Path(path_type=Path), help="Private key of --tls-cert.")
@insecure_option
@click.option("--log-level", default="info", show_default=True, type=click.Choice(LEVELS))
def main(
    name: str,
    endpoints: str,
    state_dir: Path,
    listen: str,
    metrics_listen: str,
    metrics_on_node_address: bool,
    labels: tuple[str, ...],
    capacity: str,
    taints: tuple[str, ...],
    provider_id: str,
    manifests: Path | None,
    leave_pods: bool,
    proxy: bool,
    proxy_mode: str,
    api_listen: str,
    mounts: bool,
    pod_routes: bool,
    pod_network: str,
    always_tunnel: bool,
    reset_after_s: float,
    cni_folder: Path,
    runtime: str,
    images: Path | None,
    registries: Path | None,
    cri_socket: str,
    pod_logs: Path | None,
    kubelet_port: int | None,
    dns_address: str,
    discover: bool,
    start_alone: bool,
    is_local: bool,
    only_own_user: bool,
    format_blank_devices: bool,
    allowed_unsafe_sysctls: str,
    shutdown_grace_s: float,
    shutdown_grace_by_priority: str,
    reserve: str,
    eviction_hard: str,
    eviction_soft: str,
    eviction_soft_grace_period: str,
    eviction_pod_grace_s_max: int,
    eviction_transition_s: float,
    log_bytes_max: int,
    log_files_max: int,
    tls_ca: Path | None,
    tls_cert: Path | None,
    tls_key: Path | None,
    insecure_without_tls: bool,
    log_level: str,
) -> None:
    """Run a node agent: it joins the control plane at ENDPOINTS and runs the pods bound to it.

    SIGTERM or Ctrl-C stops the agent, and the next agent adopts its pods. With --stop-pods, or while systemd shuts the
    machine down, the pods end first; a second signal does not wait for them. SIGPWR always ends the pods, and SIGUSR1
    never does.
    """
    try:
        config = AgentConfig(
            name=name,
            endpoints=tuple(part.strip() for part in endpoints.split(",") if part.strip()),
            state_dir=state_dir,
            listen=listen,
            metrics_listen=metrics_listen,
            metrics_on_node_address=metrics_on_node_address,
            labels=parse_labels(labels),
            capacity=parse_capacity(capacity),
            taints=tuple(parse_taint(text) for text in taints),
            provider_id=provider_id,
            manifests=manifests,
            leave_pods=leave_pods,
            proxy=proxy,
            proxy_mode=proxy_mode,
            api_listen=api_listen,
            mounts=mounts,
            pod_routes=pod_routes,
            pod_network=pod_network,
            always_tunnel=always_tunnel,
            reset_after_s=reset_after_s,
            cni_folder=cni_folder,
            runtime=runtime,
            images=images,
            registries=registries,
            cri_socket=cri_socket,
            pod_logs=pod_logs,
            kubelet_port=kubelet_port,
            dns_address=dns_address,
            discover=discover,
            start_alone=start_alone,
            is_local=is_local,
            only_own_user=only_own_user,
            format_blank_devices=format_blank_devices,
            allowed_sysctls=tuple(allowed_unsafe_sysctls.replace(",", " ").split()),
            shutdown_grace_s=shutdown_grace_s,
            shutdown_periods=parse_periods(shutdown_grace_by_priority),
            eviction=(
                *parse_thresholds(eviction_hard),
                *parse_soft_thresholds(eviction_soft, eviction_soft_grace_period),
            ),
            reserved=parse_reserved(reserve),
            own_signals=frozenset(name for name in SIGNALS if name in f"{eviction_hard},{eviction_soft}"),
            eviction_pod_grace_s_max=eviction_pod_grace_s_max,
            eviction_transition_s=eviction_transition_s,
            log_bytes_max=log_bytes_max,
            log_files_max=log_files_max,
            log_level=log_level,
            tls=TlsFiles.of(tls_ca, tls_cert, tls_key),
        )
        config.validate()
        if config.tls is None and not insecure_without_tls:
            check_loopback([config.listen, config.metrics_listen, config.api_listen, *config.endpoints])
    except ConfigError as error:
        click.echo(f"Error: {error}", err=True)
        sys.exit(2)
    setup_logging(log_level)
    raise_open_files_limit()
    os.environ.setdefault("HOME", os.path.expanduser("~"))  # restic needs it, and systemd may not have set it
    os.umask(0o022)  # containers of any user must read their volumes and images; private files have explicit modes
    procs.restore_child_signals()
    try:
        # asyncio's own loop: child processes are watched through pidfds, and nothing here is hot enough for another.
        asyncio.run(_serve(config))
    except ConfigError as error:
        click.echo(f"Error: {error}", err=True)
        sys.exit(1)


if __name__ == "__main__":
    gc.freeze()
    gc.enable()
    main()
