"""Who may read which part of a replica's status."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

from controlplane.api.access.default_roles import ON_CALL
from controlplane.base.security.identity import ADMINS, Identity, user
from controlplane.pb.quarterdeck.v1 import operator_pb2 as pb
from controlplane.pb.quarterdeck.v1 import operator_pb2_grpc
from controlplane.transport.authorization import AuthorizationInterceptor
from controlplane.transport.handlers import HandlerTable, LocalContext
from tests.unit.api.access.access_support import ALICE, EVERYTHING, Gate, binding

PUBLIC = {"name": "r1", "leader": "r1", "members": [{"name": "r1", "metrics_endpoint": "127.0.0.1:7411"}]}
WHOLE = pb.StatusResponse(
    **PUBLIC,
    findings=[{"what": "the Secret payroll/key is unreadable"}],
    problems=["the Secret payroll/key is unreadable"],
    callers=[{"caller": "bob"}],
    join_flags=["--archive=s3://bucket"],
)


class Operator(operator_pb2_grpc.OperatorServicer):
    async def Status(self, request: Any, context: Any) -> pb.StatusResponse:
        return WHOLE


async def test_findings_and_callers_in_the_status_need_a_permission(tmp_path: Path) -> None:
    gate = Gate(tmp_path)
    await gate.cluster.start()
    guard = AuthorizationInterceptor()
    guard.may_everything = partial(gate.cluster.api.access.may_everything, local=True)
    guard.may_get = gate.cluster.api.access.may_get
    table = HandlerTable([guard])
    operator_pb2_grpc.add_OperatorServicer_to_server(Operator(), table)
    handler: Any = await table.find("/quarterdeck.v1.Operator/Status", ())

    async def status(who: Identity) -> pb.StatusResponse:
        context = LocalContext((), auth={"x509_pem_cert": [gate.certificate(who)]})
        return await handler.unary_unary(pb.StatusRequest(), context)

    await gate.let(EVERYTHING, "default")
    assert await status(ALICE) == pb.StatusResponse(**PUBLIC)
    assert await status(user("root", [ADMINS])) == WHOLE
    await gate.write(binding(ON_CALL))
    gate.cluster.clock.advance(2)
    on_call = await status(ALICE)
    assert (on_call.findings, on_call.callers, on_call.join_flags) == (WHOLE.findings, WHOLE.callers, [])
    await gate.let(EVERYTHING)
    gate.cluster.clock.advance(2)
    assert await status(ALICE) == WHOLE
