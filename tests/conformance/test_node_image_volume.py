"""Volumes with the files of an image, which the node pulls from a registry of the test."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.conformance.pods import run
from tests.unit.node.images.support import Made, digest, layer

#: registries.yaml allows this address.
HOST, PORT = "127.0.0.1", 25104
OCI = "application/vnd.oci.image"


class Registry(BaseHTTPRequestHandler):
    """Serves the server's ``documents``, which map a tag or a digest to a media type and its data."""

    def do_HEAD(self):
        found = self.server.documents.get(self.path.partition("?")[0].rpartition("/")[2])
        media_type, data = found or ("text/plain", b"")
        self.send_response(200 if found or self.path == "/v2/" else 404)
        self.send_header("Content-Type", media_type)
        self.send_header("Content-Length", str(len(data)))
        self.send_header("Docker-Content-Digest", digest(data))
        self.end_headers()
        return data

    def do_GET(self):
        self.wfile.write(self.do_HEAD())


@pytest.fixture
def push():
    """A function that publishes an image with one file under the same tag each time, and returns its name."""
    with ThreadingHTTPServer((HOST, PORT), Registry) as server:
        server.documents = {}

        def add(kind, data):
            server.documents[digest(data)] = f"{OCI}.{kind}", data
            return {"mediaType": f"{OCI}.{kind}", "digest": digest(data), "size": len(data)}

        def publish(content):
            image = Made([layer(file=content.encode())])
            manifest = {
                "schemaVersion": 2,
                "mediaType": f"{OCI}.manifest.v1+json",
                "config": add("config.v1+json", image.configuration),
                "layers": [add("layer.v1.tar", one) for one in image.layers],
            }
            server.documents["1"] = server.documents[add("manifest.v1+json", json.dumps(manifest).encode())["digest"]]
            return f"{HOST}:{PORT}/data:1"

        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield publish
        server.shutdown()


def test_image_volume(api, ns, push):
    """[sig-node] ImageVolume should succeed with pod and pull policy of Always"""
    fields = {"container": {"volumeMounts": [{"name": "v", "mountPath": "/v"}]}}
    for content in ("first", "second"):
        volume = {"name": "v", "image": {"reference": push(content), "pullPolicy": "Always"}}
        phase, log, found = run(
            api, ns, "cat /v/file && ! touch /v/new 2>/dev/null", content, volumes=[volume], **fields
        )
        assert (phase, log) == ("Succeeded", content)
        fields["nodeName"] = found["spec"]["nodeName"]  # this node has the old image
