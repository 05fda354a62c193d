"""The process of one replica on a ``guarded_etcd``."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import sys
import urllib.error
import urllib.request

from controlplane.client import OperatorClient
from controlplane.client.interface import ApiError
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from tests.e2e.support import PATIENCE_S, wait_until
from tests.ports import free_port


class Replica:
    def __init__(self, etcd):
        self.peer, self.client, self.http = (f"127.0.0.1:{free_port()}" for _ in range(3))
        self._command = [
            sys.executable, "-m", "controlplane", "--name=r1", f"--data-dir={etcd.folder / 'r1'}",
            f"--initial-cluster=r1={self.peer}@{self.client}@{self.http}", "--store", *etcd.options(),
        ]  # fmt: skip
        self.start()

    def start(self):
        self.process = subprocess.Popen(self._command)

    def stop(self):
        self.process.send_signal(signal.SIGCONT)
        self.process.terminate()
        self.process.wait()

    def ask(self, method, path="", body=None):
        """Return the status code and the first object of the answer. The code is 0 if the port is closed."""
        assert self.process.poll() is None, "the replica has exited"
        url, data = f"http://{self.http}/api/v1/namespaces/default/configmaps{path}", body and json.dumps(body).encode()
        request = urllib.request.Request(url, data, {"Content-Type": "application/json"}, method=method)
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30) as answer:
                return answer.status, json.loads(answer.readline())
        except urllib.error.HTTPError as error:
            with error:
                return error.code, json.load(error)
        except OSError:
            return 0, {}

    def create(self, name):
        """Wait until the object is created, and return its version."""
        wait_until(lambda: self.ask("POST", body={"metadata": {"name": name}})[0] in (201, 409), PATIENCE_S)
        return int(self.ask("GET", f"/{name}")[1]["metadata"]["resourceVersion"])

    def status(self):
        async def ask():
            async with OperatorClient(self.client) as client:
                return await client.status()

        try:
            return asyncio.run(ask())
        except ApiError:
            return StatusResponse()

    def wait_said(self, text):
        wait_until(lambda: any(text in one.what for one in self.status().findings), PATIENCE_S)
