"""The server of ``examples/web.yaml``, which the experiments expect to end gracefully."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import time

import pytest
import yaml

from controlplane.qd.cli_common.example_files import examples_folder


@pytest.mark.slow
def test_the_server_finishes_a_begun_request_after_sigterm_but_waits_for_no_idle_connection() -> None:
    """Regression: it exited one second after SIGTERM, so a slow request of the load ``urls`` barely got its answer."""
    deployment = next(yaml.safe_load_all((examples_folder() / "web.yaml").read_text()))
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = free.getsockname()
    script = deployment["spec"]["template"]["spec"]["containers"][0]["args"][0].replace("8080", str(address[1]))
    environment = {**os.environ, "POD_NAME": "web", "POD_IP": address[0]}
    with subprocess.Popen([sys.executable, "-ISc", script], env=environment, stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout is not None
            assert b"serves" in server.stdout.readline()
            with socket.create_connection(address, 30) as slow, socket.create_connection(address, 30) as idle:
                slow.sendall(b"GET / HTTP/1.1\r\n")
                idle.sendall(b"GET / HTTP/1.1\r\n\r\n")
                assert b"200 OK" in idle.recv(1000)
                server.terminate()
                time.sleep(1.5)
                slow.sendall(b"\r\n")
                assert b"200 OK" in slow.recv(1000)
                assert server.wait(30) == 0
        finally:
            server.kill()
