"""A page for gunicorn and for uvicorn. ``tests.calibration.cases`` describes the variables."""

import os
from contextlib import suppress
from urllib.request import urlopen

connected = True


def backend_answers():
    global connected
    for _ in range(int(os.environ["ATTEMPTS"]) * connected):
        with suppress(OSError), urlopen(os.environ["BACKEND"], timeout=int(os.environ["TIMEOUT_S"])) as answer:
            answer.read()
            return True
    connected = os.environ["RECONNECTS"] == "1"
    return False


def wsgi(request, respond):
    is_good = request["PATH_INFO"] != "/data" or backend_answers()
    respond("200 OK" if is_good else "503 Service Unavailable", [("Content-Length", "0")])
    return []


async def asgi(scope, _receive, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-length", b"0")]})
        await send({"type": "http.response.body"})
