"""Runs a program, and interrupts it when the standard input ends::

    python -IS tether_helper.py COMMAND…

The parent holds the other end of the input. So the program ends with its parent, even after ``kill -9``.
"""

import os
import signal
import subprocess
import sys
import threading

_INTERRUPT_S = 5


def _end_with_input(child: subprocess.Popen[bytes]) -> None:
    os.read(0, 1)
    child.send_signal(signal.SIGINT)  # restic removes its locks
    threading.Event().wait(_INTERRUPT_S)
    child.kill()


def main() -> None:
    child = subprocess.Popen(sys.argv[1:], stdin=subprocess.DEVNULL)
    threading.Thread(target=_end_with_input, args=(child,), daemon=True).start()
    code = child.wait()
    sys.exit(code if code >= 0 else 128 - code)


if __name__ == "__main__":
    main()
