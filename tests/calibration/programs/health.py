"""A gRPC server with the health service."""

import asyncio

import grpc


async def check(_request, _context):
    return b"\x08\x01"  # status: SERVING


async def main():
    methods = {"Check": grpc.unary_unary_rpc_method_handler(check)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("grpc.health.v1.Health", methods)])
    server.add_insecure_port("0.0.0.0:8080")
    await server.start()
    await server.wait_for_termination()


if __name__ == "__main__":
    asyncio.run(main())
