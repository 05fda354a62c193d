"""Records the results of applies and updates by several managers on a kube-apiserver, for ``test_apply_recorded``.

    python -m tests.unit.rest.record_apply https://127.0.0.1:6443 TOKEN

It works on the Deployment ``x`` in the namespace ``default``.
"""

from __future__ import annotations

import asyncio
import json
import random
import sys
from pathlib import Path
from typing import Any, Final

import aiohttp

from controlplane.api.ownership.entries import read_entries
from controlplane.api.ownership.fields import shown
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta

__all__ = ["PATH", "RECORD", "asked", "outline"]

PATH: Final = "/apis/apps/v1/namespaces/default/deployments/x"
RECORD: Final = Path(__file__).parent / "data" / "server_side_apply.json"
_TYPES: Final = {
    "apply": "application/apply-patch+yaml",
    "update": "application/merge-patch+json",
    "forget": "application/json-patch+json",
}
_FORGET: Final = [{"op": "add", "path": "/metadata/managedFields", "value": []}]


def asked(step: dict[str, Any]) -> tuple[str, Any, str]:
    """The URL, body and content type for a step."""
    force = f"&force={str(step['force']).lower()}" if step["way"] == "apply" else ""
    return f"{PATH}?fieldManager={step['manager']}{force}", step["body"], _TYPES[step["way"]]


def outline(answer: dict[str, Any]) -> dict[str, Any]:
    """The parts of an answer that are compared: an error, or the names in their order, the values that were set, and
    the field owners."""
    if answer["kind"] == "Status":
        return {"code": answer["code"], "message": answer["message"]}
    spec, meta = answer["spec"], answer["metadata"]
    owners = {}
    message = ObjectMeta()
    MessageReader(unknown=[]).read(meta, message)
    for entry in read_entries(message):
        paths = entry.fields
        # Leave out mappings that have fields. They add no information, and kube-apiserver has some more empty ones.
        above = {path[:length] for path in paths for length in range(1, len(path))}
        named = (path for path in paths if path not in above and path[-1] not in ("f:resources", "f:securityContext"))
        owners[f"{entry.manager} {entry.operation}"] = sorted(map(shown, named))
    containers = [
        [one["name"], one["image"], [[env["name"], env["value"]] for env in one.get("env", ())]]
        for one in spec["template"]["spec"]["containers"]
    ]
    return {"replicas": spec["replicas"], "labels": meta.get("labels", {}), "containers": containers, "owners": owners}


def _steps(rand: random.Random, count: int) -> list[dict[str, Any]]:
    steps = []
    for number in range(count):
        way = "apply" if number == 0 else rand.choice(["apply"] * 6 + ["update", "update", "forget"])
        containers = [
            {"name": name, "image": rand.choice("ij")} for name in ("main", *rand.sample("bc", rand.randint(0, 2)))
        ]
        for container in containers:
            if rand.random() < 0.5:
                container["env"] = [
                    {"name": e, "value": rand.choice("12")} for e in rand.sample("XYZ", rand.randint(1, 3))
                ]
        rand.shuffle(containers)
        template = {"metadata": {"labels": {"app": "x"}}, "spec": {"containers": containers}}
        spec = {"selector": {"matchLabels": {"app": "x"}}, "template": template}
        if rand.random() < 0.6:
            spec["replicas"] = rand.randint(1, 3)
        meta = {"name": "x", "labels": {key: rand.choice("12") for key in rand.sample("abc", rand.randint(1, 2))}}
        body = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": meta, "spec": spec}
        manager = rand.choice("ABC" if way == "apply" else "UV")
        force = rand.random() < 0.4
        steps.append({"way": way, "manager": manager, "force": force, "body": _FORGET if way == "forget" else body})
    return steps


async def _record(server: str, token: str) -> None:
    headers = {"Authorization": f"Bearer {token}"}
    sequences = [_steps(random.Random(seed), 10) for seed in range(8)]
    async with aiohttp.ClientSession(server, headers=headers, connector=aiohttp.TCPConnector(ssl=False)) as http:
        for steps in sequences:
            await http.delete(PATH)
            for step in steps:
                url, body, kind = asked(step)
                async with http.patch(url, data=json.dumps(body), headers={"Content-Type": kind}) as answer:
                    step["answer"] = outline(await answer.json())
        await http.delete(PATH)
    lines = ",\n".join(json.dumps(steps, separators=(",", ":")) for steps in sequences)
    RECORD.write_text(f"[{lines}]\n")


if __name__ == "__main__":
    asyncio.run(_record(*sys.argv[1:]))
