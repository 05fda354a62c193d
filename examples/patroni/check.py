"""Store orders for a minute, and then check that the database has every order that it acknowledged.

    python3 check.py http://ADDRESS/orders

One client sends one order after the other, and waits for each answer. The exit code is 1 if an order is lost, or if
the database takes no orders at the end.
"""

import socket
import sys
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from urllib.parse import urlsplit

DURATION_S = 60
ANSWER_S = 60
BETWEEN_S = 0.1
KEEPALIVE_OPTION = socket.TCP_KEEPALIVE if sys.platform == "darwin" else socket.TCP_KEEPIDLE


def ask(method: str, url: str) -> str:
    address = urlsplit(url)
    kind = HTTPSConnection if address.scheme == "https" else HTTPConnection
    with closing(kind(address.netloc, timeout=ANSWER_S)) as connection:
        connection.connect()
        # If the machine with the address fails after it has received the request, no answer ever comes. The next
        # keep-alive reaches the machine that has taken over, which resets the connection.
        connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        connection.sock.setsockopt(socket.IPPROTO_TCP, KEEPALIVE_OPTION, 2)  # after 2 s of silence
        connection.request(method, address.path)
        answer = connection.getresponse()
        if answer.status != 200:
            raise HTTPException(f"{url} has answered with {answer.status} {answer.reason}")
        return answer.read().decode()


def main(url: str) -> int:
    acknowledged: set[str] = set()
    failed, pause_s = 0, 0.0
    began_s = last_s = time.monotonic()
    while time.monotonic() < began_s + DURATION_S:
        try:
            acknowledged.add(ask("POST", url).strip())
        except (OSError, HTTPException):
            failed += 1
        else:
            pause_s, last_s = max(pause_s, time.monotonic() - last_s), time.monotonic()
        time.sleep(BETWEEN_S)
    if time.monotonic() - last_s > 5:
        print(f"error: the database has taken no order for {time.monotonic() - last_s:.1f} s")
        return 1
    lost = acknowledged - set(ask("GET", url).split())
    print(f"{len(acknowledged)} orders were acknowledged, and {failed} failed")
    print(f"the longest pause was {pause_s:.1f} s")
    print(f"error: {len(lost)} acknowledged orders are lost" if lost else "no acknowledged order is lost")
    return 1 if lost else 0


if __name__ == "__main__":
    if len(sys.argv) != 2 or not sys.argv[1].startswith(("http://", "https://")):
        sys.exit("usage: python3 check.py http://ADDRESS/orders")
    sys.exit(main(sys.argv[1]))
