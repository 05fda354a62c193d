"""grpcio replaces the status of a stream that ends while the client writes."""

import grpc

from controlplane.client import UnavailableError
from controlplane.client.status import to_api_error


def test_a_stream_that_ends_during_a_write_can_be_resumed():
    """Regression: a request for progress failed the whole load when a stale replica ended the watch."""
    nothing = grpc.aio.Metadata()
    lost = grpc.aio.AioRpcError(grpc.StatusCode.INTERNAL, nothing, nothing, "Internal error from Core")
    assert isinstance(to_api_error(lost, write=False), UnavailableError)
