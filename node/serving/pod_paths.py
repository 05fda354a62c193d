"""The kubelet's paths that show the pods of a node and their log files.

Unlike a kubelet, the agent serves only ``pods`` of ``/var/log``. The machine's other logs can contain join tokens, and
monitoring often has the permission ``nodes/proxy``.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import ExitStack
from pathlib import Path

from aiohttp import web

from controlplane.kube.encoding.jsonpb import to_json
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.kubelet.pods import NodePods
from node.runtime.helper.linux import at, open_beneath

__all__ = ["pod_routes"]


def pod_routes(pods: NodePods, pod_logs: Path | None) -> list[web.RouteDef]:
    """Return the routes, which check no permissions. ``pod_logs`` is the directory for log collectors, if any."""

    async def list_pods(request: web.Request) -> web.Response:
        workers = [one for one in pods.workers.values() if one.running or request.path.startswith("/pods")]
        items = [to_json(Pod(metadata=one.pod.metadata, spec=one.pod.spec, status=one.status())) for one in workers]
        return web.json_response({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items})

    async def list_logs(request: web.Request) -> web.Response:
        if "query" in request.query:
            raise web.HTTPNotImplemented(text="agents do not query the journal; run journalctl on the machine\n")
        return web.Response(text="pods/\n" if pod_logs is not None else "")

    async def read_logs(request: web.Request) -> web.StreamResponse:
        if pod_logs is None or "\0" in request.match_info["path"]:
            raise web.HTTPNotFound
        return await asyncio.to_thread(_file_or_listing, pod_logs, request.match_info["path"])

    lists = [web.get(path, list_pods) for path in ("/pods", "/pods/", "/runningpods", "/runningpods/")]
    return [*lists, web.get("/logs/", list_logs), web.get("/logs/pods/{path:.*}", read_logs)]


def _file_or_listing(root: Path, inside: str) -> web.StreamResponse:
    try:
        with ExitStack() as opened:
            descriptor = open_beneath(str(root), inside)  # a pod that mounts the directory can put links into it
            opened.callback(os.close, descriptor)
            place = Path(at(descriptor))
            if place.is_file():
                return web.Response(body=place.open("rb"), content_type="text/plain")  # our transport has no sendfile
            names = sorted(f"{one.name}/\n" if one.is_dir() else f"{one.name}\n" for one in place.iterdir())
    except OSError:
        raise web.HTTPNotFound from None
    return web.Response(body=os.fsencode("".join(names)), content_type="text/plain")
