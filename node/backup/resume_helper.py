"""Resumes paused processes when the standard input ends, or after a time limit::

    python -IS resume_helper.py SECONDS

The agent writes each process ID on a line before it stops the process. So a pod never stays paused because its agent
was killed or hangs. The exit code is 0 if the input ended in time.
"""

import contextlib
import os
import signal
import sys


def _expire(_signum: int, _frame: object) -> None:
    raise TimeoutError


def main() -> None:
    pids = []
    signal.signal(signal.SIGALRM, _expire)
    signal.signal(signal.SIGTERM, _expire)
    signal.setitimer(signal.ITIMER_REAL, float(sys.argv[1]))
    os.write(1, b"\n")  # ready
    try:
        for line in sys.stdin:
            pids.append(int(line))  # noqa: PERF401 - the list is also needed after an exception
        signal.setitimer(signal.ITIMER_REAL, 0)
    except TimeoutError:
        sys.exit(1)
    finally:
        for pid in reversed(pids):  # children first, so that no parent sees a stopped child
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


if __name__ == "__main__":
    main()
