"""A program that needs its pod: it labels ConfigMaps through a webhook, with what it finds in its files and variables.

Its arguments are the port and a file of settings. With a third argument, it copies that Secret's certificate into its
own Secret, waits for the mounted files, and writes the ``caBundle``, as cert-controller does.
"""

import base64
import contextlib
import http.server
import json
import os
import re
import socketserver
import ssl
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

SERVER = re.search(r"server: (\S+)", Path(os.environ["KUBECONFIG"]).read_text())[1]
CERTIFICATES = Path(tempfile.gettempdir(), "k8s-webhook-server", "serving-certs")
SECRETS = "/api/v1/namespaces/system/secrets"
LABELS = {"settings": Path(sys.argv[2]).read_text(), "variable": os.environ["OWN_NAMESPACE"]}
with contextlib.suppress(FileNotFoundError):
    LABELS["account"] = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace").read_text()


def send(path, patch=None):
    headers = {"Content-Type": "application/json-patch+json"}
    request = urllib.request.Request(SERVER + path, patch and json.dumps(patch).encode(), headers)
    request.method = "PATCH" if patch else "GET"
    with urllib.request.urlopen(request) as answer:
        return json.load(answer)


class Webhook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        patch = base64.b64encode(json.dumps([{"op": "add", "path": "/metadata/labels", "value": LABELS}]).encode())
        answer = {"uid": review.pop("request")["uid"], "allowed": True, "patchType": "JSONPatch"}
        body = json.dumps(review | {"response": answer | {"patch": patch.decode()}}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    send(SECRETS)
    if sys.argv[3:]:
        data = send(f"{SECRETS}/{sys.argv[3]}")["data"]
        send(f"{SECRETS}/serving-cert", [{"op": "add", "path": "/data", "value": data}])
        bundle = {"op": "add", "path": "/webhooks/0/clientConfig/caBundle", "value": data["ca.crt"]}
        send("/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/labels", [bundle])
        while not (CERTIFICATES / "tls.crt").exists() or not (CERTIFICATES / "tls.key").exists():
            time.sleep(0.02)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(CERTIFICATES / "tls.crt", CERTIFICATES / "tls.key")
    socketserver.TCPServer.allow_reuse_address = True
    server = socketserver.TCPServer((os.environ["OWN_ADDRESS"], int(sys.argv[1])), Webhook)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    server.serve_forever()
