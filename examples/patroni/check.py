"""Store orders for a minute, and then check that the database has every order that it acknowledged.

    python3 check.py http://ADDRESS/orders

One client sends one order after the other, and waits for each answer. The exit code is 1 if an order is lost, or if
the database takes no orders at the end.
"""

import sys
import time
from http.client import HTTPException
from urllib.request import urlopen

DURATION_S = 60
ANSWER_S = 60


def main(url: str) -> int:
    acknowledged: set[str] = set()
    failed, pause_s = 0, 0.0
    began_s = last_s = time.monotonic()
    while time.monotonic() < began_s + DURATION_S:
        try:
            with urlopen(url, data=b"", timeout=ANSWER_S) as answer:
                acknowledged.add(answer.read().decode().strip())
        except (OSError, HTTPException):
            failed += 1
        else:
            pause_s, last_s = max(pause_s, time.monotonic() - last_s), time.monotonic()
        time.sleep(0.1)
    if time.monotonic() - last_s > 5:
        print(f"error: the database has taken no order for {time.monotonic() - last_s:.1f} s")
        return 1
    with urlopen(url, timeout=ANSWER_S) as answer:
        lost = acknowledged - set(answer.read().decode().split())
    print(f"{len(acknowledged)} orders were acknowledged, and {failed} failed")
    print(f"the longest pause was {pause_s:.1f} s")
    print(f"error: {len(lost)} acknowledged orders are lost" if lost else "no acknowledged order is lost")
    return 1 if lost else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
