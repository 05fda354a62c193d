"""The program of each pod of the autoscaled application: an HTTP server whose capacity is the same on every machine.

A request first costs a fixed amount of processor time, and then waits for one of a few workers, which takes a fixed
time. So the workers limit the capacity, and the processor time follows the arriving requests even in overload.

The server's own work counts towards that amount, so a slow processor reports the same usage as a fast one. The workers
are only a timetable, so a busy machine delays single answers, but does not lower the capacity.

Run it as ``python3 -ISc TEXT PORT WORKERS SERVICE_S CPU_S``. It uses only the standard library.
"""

import asyncio
import heapq
import os
import signal
import sys
import time

#: After SIGTERM, the server accepts connections for this long, while the proxies learn that the pod is leaving.
LEAVING_S = 2.0


class _Server:
    def __init__(self, workers: int, service_s: float, cpu_s: float) -> None:
        self.open_connections = 0
        #: A heap of the times at which the workers become free.
        self._free_s = [0.0] * workers
        self._service_s, self._cpu_s = service_s, cpu_s
        self._spent_s = time.process_time()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.open_connections += 1
        try:
            await reader.readuntil(b"\r\n\r\n")
            self._compute()
            done_s = max(self._free_s[0], asyncio.get_running_loop().time()) + self._service_s
            heapq.heapreplace(self._free_s, done_s)
            async with asyncio.timeout_at(done_s):
                await reader.read()  # this returns only if the client gives up
        except TimeoutError:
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
    server, stop = _Server(workers, service_s, cpu_s), asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    listener = await asyncio.start_server(server.serve, os.environ["POD_IP"], port)
    await stop.wait()
    await asyncio.sleep(LEAVING_S)
    listener.close()
    while server.open_connections:
        await asyncio.sleep(0.05)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), float(sys.argv[4])))
