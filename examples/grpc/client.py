"""Apply a Deployment, change it and watch its pods, while replicas fail. Usage: python client.py [WRITES]"""

import asyncio
import base64
import json
import os
import signal
import socket
import sys
import time
from pathlib import Path
from typing import Any

import grpc
import yaml

# protoc has generated these modules from proto/. They are installed with Quarterdeck.
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.pb.quarterdeck.v1.api_pb2_grpc import ResourcesStub

NAME = "hello-python"
HERE = Path(__file__).parent
KUBECONFIG = Path(os.environ.get("KUBECONFIG") or ".quarterdeck/kubeconfig")
NO_CLUSTER = "Start a cluster with `make cluster` or `qd local up`."
# After these codes, another replica may answer. The outcome of a write is unknown.
TRANSIENT = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED)


def connect() -> grpc.aio.Channel:
    """Open one channel to all servers in the kubeconfig."""
    config = yaml.safe_load(KUBECONFIG.read_text())
    clusters, user = [entry["cluster"] for entry in config["clusters"]], config["users"][0]["user"]

    def pem(entry: dict[str, str], key: str) -> bytes:
        return Path(entry[key]).read_bytes() if key in entry else base64.b64decode(entry[f"{key}-data"])

    servers = [cluster["server"].split("://")[1].split(":") for cluster in clusters]
    target = "ipv4:" + ",".join(f"{socket.gethostbyname(host)}:{port}" for host, port in servers)
    options = {
        "grpc.service_config": (HERE / "service_config.json").read_text(),
        "grpc.default_authority": "kubernetes",  # the certificate of every replica has this name
        "grpc.keepalive_time_ms": 1000,  # pings detect a replica that is paused or unplugged
        "grpc.keepalive_permit_without_calls": 1,
        "grpc.http2.ping_timeout_ms": 2000,
        "grpc.http2.max_pings_without_data": 0,
        "grpc.enable_http_proxy": 0,
    }.items()
    if clusters[0]["server"].startswith("http://"):  # make cluster TLS=off
        return grpc.aio.insecure_channel(target, list(options))
    ca, key, cert = pem(clusters[0], "certificate-authority"), pem(user, "client-key"), pem(user, "client-certificate")
    return grpc.aio.secure_channel(target, grpc.ssl_channel_credentials(ca, key, cert), list(options))


async def write(method: Any, request: Any) -> Any:
    """Repeat a write until a replica answers. All attempts have one request id, so the cluster applies it once.

    gRPC retries only until a replica has accepted the call, and never after a timeout. This loop does the rest.
    """
    request.options.request_id = os.urandom(16)
    deadline = time.monotonic() + 60
    while True:
        try:
            return await method(request)
        except grpc.aio.AioRpcError as error:
            if error.code() not in TRANSIENT or time.monotonic() > deadline:
                raise
            # This header dates the first attempt. The cluster then knows whether it still remembers the id.
            index = error.initial_metadata().get("qd-log-index")
            request.options.born_index = request.options.born_index or int(index or 0)
            print(f"write failed with {error.code().name}; repeating it")
            await asyncio.sleep(0.2)


async def watch(api: Any) -> None:
    """List the pods, then print each change exactly once."""
    pods: dict[str, Any] = {"resource": "pods", "namespace": "default", "label_selector": f"app={NAME}"}
    revision = ""
    while True:
        try:
            if not revision:
                listed = await api.List(api_pb2.ListRequest(**pods))
                revision = listed.resource_version
                print(f"listed {len(listed.items)} pods at revision {revision}")
            async for event in api.Watch(api_pb2.WatchRequest(**pods, resource_version=revision, bookmarks=True)):
                revision = event.resource_version  # bookmarks keep it recent while no pod changes
                if event.type != api_pb2.WatchEvent.BOOKMARK:
                    pod, change = event.object.pod, api_pb2.WatchEvent.Type.Name(event.type)
                    print(f"  {revision} {change} {pod.metadata.name} {pod.status.phase}")
        except grpc.aio.AioRpcError as error:
            if error.code() == grpc.StatusCode.OUT_OF_RANGE:
                print(f"revision {revision} is compacted; listing again")
                revision = ""
            elif error.code() in TRANSIENT:
                print(f"watch ended with {error.code().name}; resuming after revision {revision}")
            else:
                sys.exit(f"cannot watch: {error.details()}")
        await asyncio.sleep(0.5)


async def main(writes: int) -> None:
    try:
        api: Any = ResourcesStub(connect())
        await api.Kinds(api_pb2.KindsRequest())
    except (OSError, LookupError, ValueError, grpc.aio.AioRpcError) as error:
        why = error.details() if isinstance(error, grpc.aio.AioRpcError) else error
        sys.exit(f"cannot reach the cluster of {KUBECONFIG}: {why}\n{NO_CLUSTER}")
    interrupted = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGINT, interrupted.set)
    watching = asyncio.create_task(watch(api))

    manifest = (HERE / "deployment.json").read_text().replace("NAME", NAME)
    stored = (await write(api.Apply, api_pb2.ApplyRequest(manifest=manifest.encode()))).object
    print(f"applied deployment {NAME}")
    deployment: dict[str, Any] = {"resource": "deployments", "namespace": "default", "name": NAME}
    for number in range(1, writes + 1):
        if interrupted.is_set():
            break
        # Each write appends its number to the pod's arguments, so a doubled write would show there.
        patch = json.dumps([{"op": "add", "path": "/spec/template/spec/containers/0/args/-", "value": str(number)}])
        stored = await write(
            api.Patch, api_pb2.PatchRequest(**deployment, type=api_pb2.PatchRequest.JSON, patch=patch.encode())
        )
        print(f"write {number} applied")
        await asyncio.sleep(2)

    watching.cancel()
    print("stored writes:", *stored.deployment.spec.template.spec.containers[0].args[1:])
    await write(api.Delete, api_pb2.DeleteRequest(**deployment))
    print(f"deleted deployment {NAME}")


if __name__ == "__main__":
    argument = sys.argv[1] if sys.argv[1:] else "15"
    if not argument.isdecimal():
        sys.exit("usage: python client.py [WRITES]")
    try:
        asyncio.run(main(int(argument)))
    except grpc.aio.AioRpcError as failure:
        sys.exit(f"write failed with {failure.code().name}: {failure.details()}")
