"""Helpers that ``test_job`` shares with other test files."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from controlplane.client.fenced import LEADER_KEY
from controlplane.pb.etcd.rpc_pb2 import PutRequest, RequestOp, TxnRequest
from tests.unit.controllers.workload_rig import Fleet

JOB = """
apiVersion: batch/v1
kind: Job
metadata: {name: sum}
spec:
  template:
    spec:
      restartPolicy: Never
      containers: [{name: main, image: host, command: [sh], args: [exit, "0"]}]
"""


def template(code: int, policy: str = "Never") -> dict[str, Any]:
    container = {"name": "main", "image": "host", "command": ["sh"], "args": ["exit", str(code)]}
    return {"spec": {"restartPolicy": policy, "containers": [container]}}


RUNS_ON = {"spec": {"restartPolicy": "Never", "containers": [{"name": "main", "image": "host", "command": ["sleep"]}]}}


def true(status: dict[str, Any]) -> dict[str, str]:
    """Conditions with the status True, and their reasons."""
    return {c["type"]: c.get("reason", "") for c in status.get("conditions", ()) if c["status"] == "True"}


def depose_after_writes(f: Fleet, chance: Callable[[], bool]) -> None:
    """Let another leader take over after some of the leader's writes. The old leader notices that only at its next
    write."""

    def deposed_after(write: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def written(*args: Any, fence: Any = None, **options: Any) -> Any:
            answer = await write(*args, fence=fence, **options)
            if fence is not None and chance():
                other = RequestOp(request_put=PutRequest(key=LEADER_KEY, value=b"another"))
                await f.cluster.kv.txn(TxnRequest(success=[other]))
            return answer

        return written

    for name in ("create", "update", "update_status"):
        setattr(f.client, name, deposed_after(getattr(f.client, name)))
