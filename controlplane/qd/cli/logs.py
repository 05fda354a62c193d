"""``qd logs`` prints a container's log. Any replica can fetch it from the pod's node."""

from __future__ import annotations

import sys

import click

from controlplane.base.errors import ConfigError
from controlplane.client import UnavailableError
from controlplane.kube.kinds import info_of
from controlplane.kube.labels import selector_matches_labels
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.qd.cli.get import list_all
from controlplane.qd.cli_common.common import Client, coroutine, err, settings_of
from controlplane.qd.cli_common.kinds import PodType, kind_of, targets
from controlplane.qd.cli_common.options import namespace_option

__all__ = ["logs"]

#: Maximum number of attempts. Each attempt asks one replica, which may be down.
_ATTEMPTS = 9


@click.command()
@click.argument("what", type=PodType(), metavar="POD | deployment/NAME | replicaset/NAME")
@namespace_option
@click.option("--container", "-c", default="", help="Container; default: the pod's only one.")
@click.option("--follow", "-f", is_flag=True, help="Continue to print new lines.")
@click.option("--tail", type=click.IntRange(-1), default=-1, help="Number of last lines to print; -1: all.")
@click.option("--previous", "-p", is_flag=True, help="Print the log of the container before its last restart.")
@click.option("--timestamps", is_flag=True, help="Print the time of each line.")
@click.pass_context
@coroutine
async def logs(
    context: click.Context,
    what: str,
    namespace: str,
    container: str,
    follow: bool,
    tail: int,
    previous: bool,
    timestamps: bool,
) -> None:
    """Print the logs of a pod, or of one of the pods of a Deployment or ReplicaSet."""
    async with settings_of(context).connected() as client:
        request = api_pb2.LogsRequest(
            namespace=namespace,
            pod=await _pod(client, what, namespace),
            container=container,
            follow=follow,
            previous=previous,
            timestamps=timestamps,
        )
        if tail >= 0:
            request.tail_lines = tail
        await _print(client, request)


async def _pod(client: Client, what: str, namespace: str) -> str:
    """Return the name of the pod. For a Deployment or ReplicaSet, this is the first selected pod by name."""
    if "/" not in what:
        return what
    info, name = targets([what])[0]
    if info is kind_of("pods"):
        return name
    if info not in {kind_of("deployments"), kind_of("replicasets")}:
        raise ConfigError(f"{what}: {info.resource} have no logs; use a pod, a deployment or a replicaset")
    owner = await client.get(info.message, name, namespace=namespace)
    labels = ",".join(f"{key}={value}" for key, value in sorted(owner.spec.selector.matchLabels.items()))
    listed, _ = await list_all(client, info_of(Pod), namespace, labels)
    pods = [pod for pod in listed if selector_matches_labels(owner.spec.selector, pod.metadata.labels)]
    if not pods:
        raise ConfigError(f"{what} has no pods")
    first: str = min(pod.metadata.name for pod in pods)
    if len(pods) > 1:
        err.print(f"Found {len(pods)} pods, using pod/{first}")
    return first


async def _print(client: Client, request: api_pb2.LogsRequest) -> None:
    for attempt in range(1, _ATTEMPTS + 1):
        printed = False
        try:
            async for data in client.logs(request):
                printed = True
                sys.stdout.buffer.write(data)
                sys.stdout.buffer.flush()
            return
        except UnavailableError:
            # Before the first output, ask another replica. After it, this would print lines twice.
            if printed or attempt == _ATTEMPTS:
                raise
