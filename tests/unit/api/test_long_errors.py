"""An error keeps its code in grpcio, whatever its length and alphabet."""

import random

import grpc
import pytest
from grpc_status import rpc_status

from controlplane.api.service import _RichError
from controlplane.base.errors import Code, StatusError
from controlplane.kube.errors import ApiError, FieldCause
from controlplane.transport.server import FRONTS, ServerOptions, listen, new_server

LETTERS = "x", "%", "\n", "ж", "語", "\U0001f600", "\udcff"


def random_error(chance):
    def text():
        return "".join(chance.choices(chance.sample(LETTERS, 2), k=chance.choice([1, 30, 700, 1_200, 20_000])))

    if chance.random() < 0.3:
        return StatusError(Code.INVALID_ARGUMENT, "cause: " + text())
    causes = [
        FieldCause(text()[:size], text()[:size], "Invalid")
        for size in [chance.choice([1, 500])] * chance.choice([0, 2, 200])
    ]
    return _RichError(ApiError(Code.INVALID_ARGUMENT, "cause: " + text(), reason="Invalid", causes=tuple(causes)))


@pytest.mark.parametrize("front", FRONTS)
async def test_a_long_error_does_not_turn_into_resource_exhausted(front):
    chance = random.Random(1)

    async def refuse(_request, _context):
        raise random_error(chance)

    server = new_server(ServerOptions(front=front))
    handlers = {"Call": grpc.unary_unary_rpc_method_handler(refuse)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test", handlers),))
    port = listen(server, "127.0.0.1:0")
    await server.start()
    try:
        # Between its two limits, grpcio refuses trailers only at random.
        async with grpc.aio.insecure_channel(
            f"127.0.0.1:{port}", [("grpc.absolute_max_metadata_size", 8192)]
        ) as channel:
            for _ in range(60):
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await channel.unary_unary("/test/Call")(b"")
                error = caught.value
                assert (error.code(), error.details()[:7]) == (grpc.StatusCode.INVALID_ARGUMENT, "cause: ")
                if details := error.trailing_metadata().get("grpc-status-details-bin"):
                    assert rpc_status.status_pb2.Status.FromString(details).message == error.details()
    finally:
        await server.stop(0)
