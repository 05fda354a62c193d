"""The events of a year in the life of the fleet. Each act follows the manual, and raises OperationError with the reason
if a step fails. After each act, a check ensures that no acknowledged write is lost.

An act starts and ends with three replicas and two agents that all serve.
"""

from __future__ import annotations

import asyncio
import json
import re
import signal
import time
import urllib.error
import urllib.request
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from controlplane.client.etcd_client import Acknowledged, EtcdClient, prefix_end
from controlplane.pb.etcd import rpc_pb2, rpc_pb2_grpc
from controlplane.transport.channel import new_channel
from tests.year.site import QUOTA_BYTES, Machine, OperationError, Site
from tests.year.writer import Writer

__all__ = ["ACTS", "SHORT", "prepare"]

_WORKLOAD: Final = """
apiVersion: v1
kind: Namespace
metadata: {name: default, labels: {pod-security.kubernetes.io/enforce: privileged}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: steady}
spec:
  replicas: 4
  selector: {matchLabels: {app: steady}}
  template:
    metadata: {labels: {app: steady}}
    spec:
      containers: [{name: steady, image: host, command: [sleep, "100000"]}]
"""
_BLOBS: Final = b"/blobs/"
#: The maximum loss after the loss of all replicas: the archive's interval, plus some time for a busy machine.
_LOSS_MAX_S: Final = 4.0


def need(holds: object, otherwise: str) -> None:
    if not holds:
        raise OperationError(otherwise)


async def until(holds: Callable[[], Awaitable[object]], otherwise: str, within_s: float = 60.0) -> None:
    deadline_s = time.monotonic() + within_s
    while not await holds():
        need(time.monotonic() < deadline_s, f"{otherwise}, after {within_s:g} s")
        await asyncio.sleep(0.2)


async def qd(site: Site, *words: str) -> str:
    return await asyncio.to_thread(site.qd, *words)


async def pods(site: Site) -> Mapping[str, str]:
    """Maps the UIDs of running pods to their nodes."""
    listed = json.loads(await qd(site, "get", "pods", "-o", "json"))["items"]
    return {
        pod["metadata"]["uid"]: pod["spec"].get("nodeName", "")
        for pod in listed
        if pod["status"].get("phase") == "Running" and "deletionTimestamp" not in pod["metadata"]
    }


async def prepare(site: Site) -> None:
    """Create the workloads that run all year."""
    await site.serving()
    await site.serving(*site.nodes)
    (site.folder / "steady.yaml").write_text(_WORKLOAD)
    await qd(site, "apply", "-f", "steady.yaml")

    async def run() -> bool:
        return len(await pods(site)) == 4

    await until(run, "the pods do not run")


async def rolling_restarts(site: Site, writer: Writer) -> None:
    """Stop and start every replica, one after the other."""
    for replica in site.replicas:
        await asyncio.to_thread(replica.stop)
        site.start(replica)
        await site.serving()


async def address_changes(site: Site, writer: Writer) -> None:
    """Give one machine another address, without touching the others."""
    replica = site.replicas[1]
    await asyncio.to_thread(replica.stop)
    replica.move()
    site.certify(replica)
    site.start(replica)
    await site.serving()

    async def known() -> bool:
        return replica.address in await qd(site, "member", "list")

    await until(known, f"the members' list does not have {replica.address}")


async def member_replaced(site: Site, writer: Writer) -> None:
    """A machine dies with its disk. Another one replaces it, started with the command that `qd member add` prints."""
    dead = site.replicas[2]
    await asyncio.to_thread(site.destroy, dead)
    site.replicas.remove(dead)
    await qd(site, "member", "remove", dead.name)
    await _join(site, site.spare)
    site.spare = dead
    await qd(site, "leader", "move", site.replicas[2].name)

    async def archived() -> bool:
        return (await asyncio.to_thread(site.status))["archive_lag_seconds"] is not None

    await until(archived, f"nothing is archived while {site.replicas[2].name} leads", 10)


async def _join(site: Site, machine: Machine) -> None:
    site.certify(machine)
    _, peer, client, metrics = re.split("[=@]", machine.spec)
    told = await qd(site, "member", "add", machine.name, "--peer", peer, "--client", client, "--metrics", metrics)
    site.start_as_told(machine, told)
    await qd(site, "member", "promote", machine.name, "--wait", "40")
    site.replicas.append(machine)
    await site.serving()


async def site_moves(site: Site, writer: Writer) -> None:
    """Give every machine of the control plane another address at once."""
    for replica in site.replicas:
        await asyncio.to_thread(replica.stop)
    await _move(site)
    for replica in site.replicas:
        site.start(replica)
    await site.serving()
    await _tell_agents(site)


async def _move(site: Site) -> None:
    for replica in site.replicas:
        replica.move()
        site.certify(replica)
    site.forget_commands()


async def _tell_agents(site: Site) -> None:
    """Restart the agents with the replicas' current addresses. Their pods run on."""
    for node in site.nodes:
        await asyncio.to_thread(node.stop)
        site.start_agent(node)
    await site.serving(*site.nodes)


async def quota_reached(site: Site, writer: Writer) -> None:
    """Fill the store. The error message must name the remedy, and the remedy must work."""
    async with EtcdClient(site.endpoints, timeout_ms=5_000, credentials=site.credentials()) as client:
        for number in range(2 * QUOTA_BYTES >> 20):
            outcome = await client.put(_BLOBS + b"%d" % number, b"x" * (1 << 20))
            if not isinstance(outcome, Acknowledged):
                break
        problems = " ".join((await asyncio.to_thread(site.status)).get("problems", []))
        need("the store is full" in problems, f"qd status does not say that the store is full: {problems or 'nothing'}")
        need(await asyncio.to_thread(_health, site.replicas[0]) == 503, "/health says that all is well")
        need(not site.replicas[0].ready(), "/readyz fails, though reads are answered")
        deleted = await client.delete(_BLOBS, range_end=prefix_end(_BLOBS))
        need(isinstance(deleted, Acknowledged), f"nothing can be deleted: {deleted}")
        revision = (await client.range(rpc_pb2.RangeRequest(key=_BLOBS))).header.revision
        await client.compact(revision)
    channel = new_channel(site.replicas[0].endpoint, credentials=site.credentials())
    disarm = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.DEACTIVATE, alarm=rpc_pb2.NOSPACE)
    alarms = await rpc_pb2_grpc.MaintenanceStub(channel).Alarm(rpc_pb2.AlarmRequest(), timeout=10)
    for raised in alarms.alarms:
        disarm.memberID = raised.memberID
        await rpc_pb2_grpc.MaintenanceStub(channel).Alarm(disarm, timeout=10)
    await channel.close()
    await writer.more()
    need(await asyncio.to_thread(_health, site.replicas[0]) == 200, "/health does not recover")


def _health(replica: Machine) -> int:
    try:
        with urllib.request.urlopen(f"http://{replica.address}:7411/health", timeout=5) as answer:
            return int(answer.status)
    except urllib.error.HTTPError as error:
        with error:
            return error.code


async def nodes_cut_off(site: Site, writer: Writer) -> None:
    """Isolate both nodes from every replica for some seconds. This must count as a network problem, and evict no
    pods."""
    before = await pods(site)
    site.hosts.part([n.name for n in site.nodes], [r.name for r in (*site.replicas, site.spare)])
    try:
        await asyncio.sleep(4)
    finally:
        site.hosts.heal()
    await asyncio.sleep(6)
    await _need_pods(site, before)


async def _need_pods(site: Site, before: Mapping[str, str]) -> None:
    after = await pods(site)
    gone = len(before.keys() - after.keys())
    need(not gone, f"{gone} of {len(before)} pods were evicted")


async def certificates_renewed(site: Site, writer: Writer) -> None:
    """Renew all certificates while everything runs, and load them."""
    await qd(site, "certs", "renew")

    async def taken() -> bool:
        texts = [await asyncio.to_thread(_metrics, machine) for machine in (*site.replicas, *site.nodes)]
        return all(
            re.search(r'^quarterdeck_certificate_reloads_total\{result="taken"\} [1-9]', t, re.MULTILINE) for t in texts
        )

    await until(taken, "renewed certificates are not taken up")


def _metrics(machine: Machine) -> str:
    with urllib.request.urlopen(f"http://{machine.address}:7411/metrics", timeout=30) as answer:
        return str(answer.read().decode())


async def majority_lost(site: Site, writer: Writer) -> None:
    """Two machines are lost with their disks. The former leader has all data, and the cluster continues from it."""
    leads = (await asyncio.to_thread(site.status))["leader"]
    survivor = next((r for r in site.replicas if r.name == leads), None)
    need(survivor, f"no leader is known ({leads})")
    assert survivor is not None
    lost = [replica for replica in site.replicas if replica is not survivor]
    for replica in lost:
        await asyncio.to_thread(site.destroy, replica)
    await asyncio.to_thread(survivor.stop)
    site.forget_commands()
    await qd(site, "recover", "--data-dir", str(survivor.data_dir), "--yes")
    site.start(survivor)
    site.replicas[:] = [survivor]
    await site.serving()
    for replica in lost:
        await _join(site, replica)


async def all_lost(site: Site, writer: Writer) -> None:
    """Every replica is lost with its disk. The archive restores all data except that of the last moments. The pods run
    on."""
    before = await pods(site)
    lost_at_s = await _lose_all(site)
    await _restore(site, writer, lost_at_s)
    await asyncio.sleep(8)
    await _need_pods(site, before)


async def all_lost_and_moved(site: Site, writer: Writer) -> None:
    """The same loss, but with new machines, whose addresses the agents learn later."""
    before = await pods(site)
    lost_at_s = await _lose_all(site)
    await _move(site)
    await _restore(site, writer, lost_at_s)
    await asyncio.sleep(10)
    await _tell_agents(site)
    await _need_pods(site, before)


async def founded_again(site: Site, writer: Writer) -> None:
    """Found a cluster again with the names and the token of the previous one, and with the same archive.

    A restore must return the state of the second cluster."""
    site.token = "second"
    await _lose_all(site)
    for _ in range(2):  # both clusters have the same token
        writer.forget()
        for replica in site.replicas:
            site.start(replica)
        await site.serving()
        await writer.more(100)
        await asyncio.sleep(2)
        lost_at_s = await _lose_all(site)
    await _restore(site, writer, lost_at_s)
    need(len(writer) > 50, "the second cluster's writes did not come back")
    await qd(site, "apply", "-f", "steady.yaml")


async def _lose_all(site: Site) -> float:
    lost_at_s = time.monotonic()
    for replica in site.replicas:
        replica.stop(signal.SIGKILL)
    for replica in site.replicas:
        await asyncio.to_thread(site.destroy, replica)
    site.forget_commands()
    return lost_at_s


async def _restore(site: Site, writer: Writer, lost_at_s: float) -> None:
    site.token += "-restored"
    cluster = ",".join(replica.spec for replica in site.replicas)
    said = ""
    for replica in site.replicas:
        said = await asyncio.to_thread(
            site.qd, "snapshot", "restore", str(site.archive), "--name", replica.name, "--data-dir",
            str(replica.data_dir), "--initial-cluster", cluster, "--cluster-token", site.token,
        )  # fmt: skip
    for replica in site.replicas:
        site.start(replica)
    await site.serving()
    point = re.search(r"keys of revision (\d+), going on at (\d+)", said)
    need(point, f"qd snapshot restore does not say which revision it brings back: {said}")
    assert point is not None
    oldest_s = writer.give_up(range(int(point[1]) + 1, int(point[2])), lost_at_s=lost_at_s)
    need(oldest_s <= _LOSS_MAX_S, f"what was acknowledged {oldest_s:.1f} s before the loss did not come back")


ACTS: Final[Mapping[str, Callable[[Site, Writer], Awaitable[None]]]] = {
    act.__name__.replace("_", "-"): act
    for act in (
        rolling_restarts, address_changes, member_replaced, site_moves, quota_reached, nodes_cut_off,
        certificates_renewed, majority_lost, all_lost, all_lost_and_moved, founded_again,
    )
}  # fmt: skip
#: These acts take half a minute.
SHORT: Final = ("address-changes", "site-moves", "certificates-renewed")
