"""Authorization after a snapshot of another cluster has replaced the state."""

from __future__ import annotations

import json
from typing import Any

from controlplane.api.access.permissions import Permissions
from controlplane.base.clock import ManualClock
from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.kube.users import Attributes, UserInfo
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.etcd.kv_pb2 import KeyValue
from tests.unit.api.access.access_support import binding

ROLE = b"/registry/clusterroles/r"
BINDING = b"/registry/clusterrolebindings/b"


class Restored:
    """A store with one role and one binding. The binding's subject tells which cluster's state is loaded."""

    def __init__(self) -> None:
        self.subject, self.revision = "alice", 60

    async def txn(self, request: etcd.TxnRequest) -> etcd.TxnResponse:
        answer = etcd.TxnResponse(header=etcd.ResponseHeader(revision=self.revision))
        for op in request.success:
            wanted, found = op.request_range, answer.responses.add().response_range
            for key, value in self._objects().items():
                if key == wanted.key or wanted.key <= key < wanted.range_end:
                    text = b"" if wanted.keys_only else json.dumps(value).encode()
                    found.kvs.append(KeyValue(key=key, value=text, mod_revision=50))
        return answer

    def _objects(self) -> dict[bytes, Any]:
        if not self.subject:
            return {}
        rules = [{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}]
        role = {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "metadata": {"name": "r"}}
        bound = binding("r", subject=self.subject)
        bound["metadata"]["name"] = "b"
        return {ROLE: {**role, "rules": rules}, BINDING: bound}


async def test_permissions_are_reloaded_after_a_restore_even_with_the_same_revisions() -> None:
    store: Any = Restored()
    permissions = Permissions(store, ManualClock())
    attributes = Attributes("get", resource="pods")

    async def allowed() -> list[str]:
        await permissions.refresh()
        return [name for name in ("alice", "bob") if permissions.policy.why(UserInfo(name), attributes)]

    assert await allowed() == ["alice"]
    store.subject, store.revision = "bob", store.revision + RESTORE_REVISIONS
    assert await allowed() == ["bob"]
    store.subject, store.revision = "", store.revision + RESTORE_REVISIONS
    assert await allowed() == []
