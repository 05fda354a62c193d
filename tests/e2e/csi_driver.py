"""The node service of a CSI driver whose only volume is a folder. It prints the name of each call that it serves.

Staging fails without the volume's Secret, or without the context from its VolumeAttachment. Messages are read and
written by the field numbers of CSI's specification.
"""

from __future__ import annotations

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet

NAME = "disk.test"
SOCKET, DISK = f"/var/lib/kubelet/plugins_registry/{NAME}.sock", "/var/lib/test-disk"


def strings(*texts):
    """A message whose fields 1, 2 and so on are these short strings."""
    return b"".join(bytes([number << 3 | 2, len(text)]) + text.encode() for number, text in enumerate(texts, 1))


def bind(source, target):
    for folder in (source, target):
        Path(os.fsdecode(folder)).mkdir(parents=True, exist_ok=True)
    subprocess.run(["mount", "--bind", source, target], check=True)


def serve(method, request):
    fields = {one.field_number: one.data for one in UnknownFieldSet(Empty.FromString(request))}
    match method:
        case "GetInfo":
            return strings("CSIPlugin", NAME, SOCKET, "1.0.0")
        case "NodeGetInfo":
            return strings("machine-1")
        case "NodeGetCapabilities":  # STAGE_UNSTAGE_VOLUME and EXPAND_VOLUME
            return bytes.fromhex("0a040a020801 0a040a020803")
        case "NodeStageVolume":
            assert (fields[2], fields[5]) == (strings("device", "7"), strings("key", "sesame"))
            bind(DISK, fields[3])
        case "NodePublishVolume":
            bind(fields[3], fields[4])
        case "NodeUnpublishVolume" | "NodeUnstageVolume":
            subprocess.run(["umount", fields[2]], check=True)
    os.write(1, f"{method}\n".encode())
    return b""


class CsiCalls(grpc.GenericRpcHandler):
    def service(self, details):
        return grpc.unary_unary_rpc_method_handler(lambda request, _: serve(details.method.split("/")[-1], request))


if __name__ == "__main__":
    server = grpc.server(ThreadPoolExecutor(2), [CsiCalls()])
    server.add_insecure_port(f"unix:{SOCKET}")
    server.start()
    server.wait_for_termination()
