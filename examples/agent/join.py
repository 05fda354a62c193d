"""Get a node's certificate with a join token, and renew it. The files are in the current folder."""

import base64
import hashlib
import json
import os
import re
import socket
import ssl
import threading
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

CA = Path("ca.crt")
CERTIFICATE = Path("node.pem")  # also holds the key, so that one rename replaces both


def join(address: str, token: str, name: str, ip: str, port: int) -> None:
    """Send the token only to a replica of the CA whose digest it contains. Raises OSError."""
    unverified = _ask(address, ssl._create_unverified_context(), "/v1/ca")["ca"]
    authorities = b"".join(map(base64.b64decode, re.findall("BEGIN CERTIFICATE-----([^-]+)", unverified)))
    if base64.b32encode(hashlib.sha256(authorities).digest()).decode().lower()[:52] != token[-56:-4]:
        raise OSError(f"the token is incomplete, or does not belong to the cluster at {address}")
    tls = ssl.create_default_context(cadata=authorities)
    word = os.urandom(16).hex()
    request = {"name": name, "address": ip, "port": port, "token": token, "word": word}
    request |= {"replica": False, "node": True, "intent": "new", "build": "example"}
    request["follows"] = _ask(address, tls, "/v1/join", request)["settings"]
    with socket.create_server((ip, port + 4)) as listener:
        threading.Thread(target=_say, args=(listener, word), daemon=True).start()
        answer = _ask(address, tls, "/v1/join", request)
    CA.write_text(answer["ca"])
    _save(answer)


def renew(address: str) -> None:
    """Replace the certificate, which must still be valid. Raises OSError."""
    tls = ssl.create_default_context(cafile=CA)
    tls.load_cert_chain(CERTIFICATE)
    _save(_ask(address, tls, "/v1/renew", {"certificate": True}))


def _say(listener: socket.socket, word: str) -> None:
    with listener.accept()[0] as connection:
        connection.sendall(word.encode())


def _ask(address: str, tls: ssl.SSLContext, path: str, body: object = None) -> Any:
    with closing(HTTPSConnection(address)) as connection:
        plain = socket.create_connection((connection.host, connection.port), timeout=60)
        connection.sock = tls.wrap_socket(plain, server_hostname="kubernetes")  # only replicas have this name
        connection.request("POST" if body else "GET", path, body and json.dumps(body))
        response = connection.getresponse()
        if response.status != 200:
            raise OSError(f"{address} answers {response.status}: {response.read().decode()}")
        return json.load(response)


def _save(answer: dict[str, str]) -> None:
    new = CERTIFICATE.with_suffix(".new")
    new.touch(0o600)
    new.write_text(answer["certificate"] + answer["key"])
    new.replace(CERTIFICATE)
