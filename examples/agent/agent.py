"""A node agent that runs the command of each pod as a plain process. docs/reference/agents.md explains the protocol.

Usage: python agent.py JOIN_HOST:PORT NAME IP PORT, with a join token on standard input at the first start.
"""

import asyncio
import itertools
import os
import signal
import ssl
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterable

import grpc
from join import CA, CERTIFICATE, join, renew
from k8s.core_v1_pb2 import Pod
from quarterdeck.v1 import node_pb2 as pb
from quarterdeck.v1.node_pb2_grpc import NodesStub

CHANNEL_OPTIONS = [("grpc.default_authority", "kubernetes"), ("grpc.enable_http_proxy", 0)]
RENEW_AFTER_S = 30 * 86_400


class Agent:
    """Keeps a session with any replica. The pods and their processes, both by uid, outlive every session."""

    def __init__(self, endpoint: str, name: str, ip: str, metrics_port: int) -> None:
        self.ip = ip
        self.metrics_port = metrics_port
        self.pods: dict[str, Pod] = {}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.welcome = pb.Welcome(endpoints=[endpoint], heartbeat_interval_ms=500)
        self.stopping = asyncio.Event()
        self.hello = pb.Hello(node_name=name, boot_id=os.urandom(8).hex(), protocol_version=1)
        node = self.hello.node
        node.metadata.labels["example.com/agent"] = "true"
        node.metadata.annotations["quarterdeck.dev/http-port"] = str(metrics_port)  # Prometheus discovers this port
        node.spec.taints.add(key="example.com/agent", effect="NoSchedule")  # keeps other pods away
        node.status.addresses.add(type="InternalIP", address=ip)
        for resource, amount in {"cpu": "1", "memory": "1Gi", "pods": "20"}.items():
            node.status.capacity[resource].string = node.status.allocatable[resource].string = amount

    async def run(self) -> None:
        """Try one replica after the other, until a signal arrives."""
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, self.stopping.set)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        async with await asyncio.start_server(self.serve_metrics, self.ip, self.metrics_port, ssl=tls):
            renewing = asyncio.create_task(self.keep_certificate(tls))
            endpoint = ""
            while not self.stopping.is_set():
                endpoints = sorted(self.welcome.endpoints)
                endpoint = next((one for one in endpoints if one > endpoint), endpoints[0])
                try:
                    await self.hold_session(endpoint)
                except (grpc.aio.AioRpcError, TimeoutError) as error:
                    print(f"leaving {endpoint}:", error.details() if isinstance(error, grpc.RpcError) else "no answer")
                    await asyncio.sleep(0.2)
            renewing.cancel()
            self.remove(list(self.pods))

    async def hold_session(self, endpoint: str) -> None:
        pem = CERTIFICATE.read_bytes()
        credentials = grpc.ssl_channel_credentials(CA.read_bytes(), pem, pem)
        sent: dict[str, pb.PodStatusReport] = {}  # a new session sends all statuses again
        channel = grpc.aio.secure_channel(endpoint, credentials, CHANNEL_OPTIONS)
        async with channel, asyncio.timeout(5) as limit:
            async for message in NodesStub(channel).Session(self.messages(sent)):
                if message.HasField("welcome"):
                    self.welcome = message.welcome
                    print(f"welcomed by {self.welcome.replica}")
                listed = {pod.metadata.uid: pod for pod in message.assignments.upserts}
                self.remove(self.pods.keys() - listed if message.assignments.full else message.assignments.removed_uids)
                self.pods |= listed
                for uid in sent.keys() - (self.pods.keys() - listed):  # the stored status may differ from ours
                    del sent[uid]
                for refused in message.status_ack.refused:
                    print(f"the status of {refused.uid} is not stored: {refused.message}")
                limit.reschedule(asyncio.get_running_loop().time() + self.welcome.heartbeat_interval_ms / 1000 + 1)

    async def messages(self, sent: dict[str, pb.PodStatusReport]) -> AsyncIterator[pb.AgentMessage]:
        self.hello.lineage = self.welcome.lineage if self.pods else ""
        yield pb.AgentMessage(hello=self.hello)
        for sequence in itertools.count(1):
            await asyncio.sleep(self.welcome.heartbeat_interval_ms / 1000)
            if self.stopping.is_set():
                break
            yield pb.AgentMessage(heartbeat=pb.Heartbeat(sequence=sequence))
            if changed := [one for one in map(self.reconcile, self.pods.values()) if one != sent.get(one.uid)]:
                sent |= {one.uid: one for one in changed}
                yield pb.AgentMessage(statuses=pb.StatusBatch(sequence=sequence, reports=changed))
        self.remove(list(self.pods))
        yield pb.AgentMessage(goodbye=pb.Goodbye(reason="the agent was asked to stop", drained=True))

    def reconcile(self, pod: Pod) -> pb.PodStatusReport:
        """Start or stop the process of a pod's first container, and return the pod's status."""
        meta = pod.metadata
        container = pod.spec.containers[0]
        is_deleted = meta.HasField("deletionTimestamp")
        process = self.processes.get(meta.uid)
        exit_code = process.poll() if process else 1
        may_run = not is_deleted and pod.status.phase not in ("Succeeded", "Failed")
        if may_run and exit_code is not None and (not process or pod.spec.restartPolicy == "Always"):
            command = [*container.command, *container.args]
            self.processes[meta.uid] = subprocess.Popen(["sh", "-c", 'exec "$@"', "sh", *command])
            exit_code = None
        elif process and not may_run:
            process.send_signal(signal.SIGTERM if time.time() < meta.deletionTimestamp.seconds else signal.SIGKILL)
        report = pb.PodStatusReport(namespace=meta.namespace, name=meta.name, uid=meta.uid)
        report.terminated = is_deleted and exit_code is not None
        report.status.phase = {None: "Running", 0: "Succeeded"}.get(exit_code, "Failed")
        report.status.hostIP = report.status.podIP = self.ip
        report.status.conditions.add(type="Ready", status=str(exit_code is None))
        report.status.containerStatuses.add(name=container.name, image=container.image, ready=exit_code is None)
        return report

    def remove(self, uids: Iterable[str]) -> None:
        for uid in uids:
            self.pods.pop(uid, None)
            if process := self.processes.pop(uid, None):
                process.kill()
                process.wait()

    async def serve_metrics(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        request = await reader.readuntil(b"\r\n\r\n")
        body = f"example_agent_pods {len(self.pods)}\n" if request.startswith(b"GET /metrics ") else ""
        writer.write(f"HTTP/1.0 200 OK\r\nContent-Type: text/plain\r\n\r\n{body}".encode())
        writer.close()

    async def keep_certificate(self, tls: ssl.SSLContext) -> None:
        for attempt in itertools.count():
            tls.load_cert_chain(CERTIFICATE)
            if time.time() - CERTIFICATE.stat().st_mtime > RENEW_AFTER_S:
                endpoint = self.welcome.endpoints[attempt % len(self.welcome.endpoints)]
                try:
                    await asyncio.to_thread(renew, shifted(endpoint, -1))
                except OSError as error:
                    print(f"cannot renew the certificate: {error}")
            await asyncio.sleep(3600)


def shifted(address: str, ports: int) -> str:
    """Return the address of a neighbouring port. A replica's client port follows its join port."""
    host, _, port = address.rpartition(":")
    return f"{host}:{int(port) + ports}"


if __name__ == "__main__":
    if len(sys.argv) != 5:
        sys.exit(__doc__)
    _, join_address, name, ip, port = sys.argv
    try:
        if not CERTIFICATE.exists():
            join(join_address, sys.stdin.readline().strip(), name, ip, int(port))
        asyncio.run(Agent(shifted(join_address, 1), name, ip, int(port) + 5).run())
    except OSError as failure:
        sys.exit(f"the agent cannot start: {failure}")
