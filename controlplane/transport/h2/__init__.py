"""A gRPC server on asyncio with its own HTTP/2 implementation. A call through grpcio's server costs more processor
time than a whole write. Start with ``server``.

::

    server.py      the server with its listeners and methods (same interface as grpc.aio.Server)
    opening.py     detects whether a connection uses HTTP/2 or HTTP/1
    connection.py  a connection: frames, flow control, limits
    stream.py      a call: its messages, its state, its send queue
    http_stream.py an HTTP request that is not a gRPC call
    calls.py       runs the handler of a call, and the context that the handler gets
    shares.py      divides calls and memory among the callers
    headers.py     decodes requests from header blocks, and encodes responses
    frames.py      frame layout, settings, error codes
    client.py      the client with which replicas call an external etcd

Sources: RFC 9113 (HTTP/2), RFC 7541 (HPACK), and the document "gRPC over HTTP2" of the gRPC project.

The server may be reachable from untrusted networks. So all memory that a peer can occupy is limited, and malformed
input ends the stream or the connection with the error code from the RFC. Other packages use only the interfaces of
grpc.aio.
"""
