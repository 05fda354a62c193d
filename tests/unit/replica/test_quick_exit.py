"""The threads that exit last hold no files, and do not disturb the process."""

import os
import signal
import subprocess
import sys
from pathlib import Path

PROGRAM = """
import asyncio, signal
from controlplane.replica.quick_exit import close_sockets_early_at_exit

async def main():
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    close_sockets_early_at_exit()
    print("started", flush=True)
    await stop.wait()
    print("stopped")

asyncio.run(main())
"""


def test_each_processor_has_a_thread_without_files_and_the_process_still_stops_normally():
    with subprocess.Popen([sys.executable, "-c", PROGRAM], stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "started\n"
            tasks = Path(f"/proc/{process.pid}/task").iterdir()
            without_files = [int(task.name) for task in tasks if not any((task / "fd").iterdir())]
            processors = sorted(one for thread in without_files for one in os.sched_getaffinity(thread))
            assert processors == sorted(os.sched_getaffinity(process.pid))[:16]
            assert os.getpriority(os.PRIO_PROCESS, process.pid) == os.getpriority(os.PRIO_PROCESS, 0)
            process.send_signal(signal.SIGTERM)
            assert process.communicate(timeout=30)[0] == "stopped\n"
        finally:
            process.kill()
    assert process.returncode == 0
