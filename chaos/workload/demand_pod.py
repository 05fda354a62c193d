"""The program of each pod of the autoscaled application: an HTTP server whose capacity is the same on every machine.

A request first costs a fixed amount of processor time, and then waits for one of a few workers, which sleeps for a
fixed time. So the workers limit the capacity, and the processor time follows the arriving requests even in overload.
The server's own work counts towards that amount, so a slow processor reports the same usage as a fast one.

Run it as ``python3 -ISc TEXT PORT WORKERS SERVICE_S CPU_S``. It uses only the standard library.
"""

import asyncio
import os
import signal
import sys
import time

#: After SIGTERM, the server accepts connections for this long, while the proxies learn that the pod is leaving.
LEAVING_S = 2.0


class Server:
    def __init__(self, workers: int, service_s: float, cpu_s: float) -> None:
        self.open_connections = 0
        self._workers = asyncio.Semaphore(workers)
        self._service_s, self._cpu_s = service_s, cpu_s
        self._spent_s = time.process_time()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.open_connections += 1
        try:
            await reader.readuntil(b"\r\n\r\n")
            self._compute()
            async with self._workers:
                if not reader.at_eof():  # the client still waits
                    await asyncio.sleep(self._service_s)
                    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\nConnection: close\r\n\r\nok\n")
        except (asyncio.IncompleteReadError, asyncio.LimitOverrunError, ConnectionError):
            pass  # a readiness probe, or a client that went away
        finally:
            self.open_connections -= 1
            writer.close()

    def _compute(self) -> None:
        self._spent_s = max(self._spent_s + self._cpu_s, time.process_time())
        while time.process_time() < self._spent_s:
            pass


async def main(port: int, workers: int, service_s: float, cpu_s: float) -> None:
    server, stop = Server(workers, service_s, cpu_s), asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    listener = await asyncio.start_server(server.serve, os.environ["POD_IP"], port)
    await stop.wait()
    await asyncio.sleep(LEAVING_S)
    listener.close()
    while server.open_connections:
        await asyncio.sleep(0.05)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), float(sys.argv[4])))
