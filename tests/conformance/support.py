"""A client for the cluster under test, and the manifest of a pod."""

import base64
import json
import os
import secrets
import ssl
import subprocess
import threading
import time
from contextlib import contextmanager, suppress

import pytest
import urllib3
import yaml

KUBECTL = os.environ.get("KUBECTL", "kubectl")
#: Has python3, curl, dig, nc and ip.
IMAGE = "localhost/tool:1"
#: The same, with the user 1234.
IMAGE_NONROOT = "localhost/tool-nonroot:1"
#: Prints "entrypoint" and its arguments, by default "default arguments".
IMAGE_ENTRYPOINT = "localhost/entry:1"
BUSYBOX = "localhost/busybox:1"
#: Multiplies every time limit, for busy machines.
PATIENCE = float(os.environ.get("PATIENCE", "1"))


class Api:
    """Sends HTTP requests and runs kubectl as the user of a kubeconfig.

    Args:
        folder: takes kubectl's cache, and the certificates that the kubeconfig contains.
    """

    def __init__(self, kubeconfig, folder):
        config = yaml.safe_load(kubeconfig.read_text())
        context = next(c["context"] for c in config["contexts"] if c["name"] == config["current-context"])
        cluster = next(c["cluster"] for c in config["clusters"] if c["name"] == context["cluster"])
        user = next(u["user"] for u in config["users"] if u["name"] == context["user"])

        def file(section, name):
            if path := section.get(name):
                return str((kubeconfig.parent / path).resolve())
            if data := section.get(f"{name}-data"):
                (folder / name).write_bytes(base64.b64decode(data))
                return str(folder / name)
            return None

        self.server = cluster["server"].rstrip("/")
        self.command = [KUBECTL, f"--kubeconfig={kubeconfig}", f"--cache-dir={folder}"]
        self.tls = ssl.create_default_context(cafile=file(cluster, "certificate-authority"))
        if certificate := file(user, "client-certificate"):
            self.tls.load_cert_chain(certificate, file(user, "client-key"))
        self.http = urllib3.PoolManager(ssl_context=self.tls, maxsize=8)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.http.clear()

    def kubectl(self, *words, stdin=None, ok=True, timeout=120):
        """Run kubectl and return its stripped output. With ``ok=False``, return the finished process instead."""
        words = [*map(str, words)]
        done = subprocess.run(
            [*self.command, *words], input=stdin, capture_output=True, text=True, timeout=timeout * PATIENCE
        )
        if not ok:
            return done
        assert done.returncode == 0, f"kubectl {' '.join(words)}: {done.stderr.strip()}"
        return done.stdout.strip()

    def apply(self, *objects, ns=None):
        self.kubectl("apply", *(["-n", ns] if ns else []), "-f", "-", stdin=manifest(objects))

    def get(self, kind, name=None, ns=None):
        """Return an object or a list, read with kubectl."""
        return json.loads(
            self.kubectl("get", kind, *([name] if name else []), *(["-n", ns] if ns else []), "-o", "json")
        )

    def request(self, method, path, body=None, content="application/json", headers=None, timeout=30, raw=False):
        """Return the status and the body of a response. The body is parsed unless ``raw`` is set."""
        data = body if body is None or isinstance(body, bytes | str) else json.dumps(body)
        headers = {"Content-Type": content, "Accept": "application/json", **(headers or {})}
        answer = self.http.request(
            method, self.server + path, body=data, headers=headers, timeout=timeout * PATIENCE, retries=False
        )
        if raw:
            return answer.status, answer.data
        try:
            return answer.status, json.loads(answer.data or b"null")
        except ValueError:  # "404 page not found"
            return answer.status, {"text": answer.data.decode(errors="replace")}

    def ok(self, method, path, body=None, **more):
        """Return the body of a response that must report success."""
        status, answer = self.request(method, path, body, **more)
        assert status < 300, f"{method} {path}: {status} {json.dumps(answer)[:400]}"
        return answer

    @contextmanager
    def namespace(self, name):
        """Create a namespace for a ``with`` block, and wait for its default ServiceAccount."""
        path = f"/api/v1/namespaces/{name}"
        labels = {"pod-security.kubernetes.io/enforce": "privileged"}
        self.ok("POST", "/api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})
        try:
            self.wait(lambda: self.ok("GET", f"{path}/serviceaccounts/default"), 60, "the default ServiceAccount")
            yield name
        finally:
            self.request("DELETE", path)  # the test may have deleted it

    def watch(self, path, seconds=10, until=None):
        """Return the events of a watch as (type, object), once ``until`` accepts an event or the time is over."""
        timeout = urllib3.Timeout(connect=5 * PATIENCE, read=seconds * PATIENCE)
        answer = self.http.request("GET", self.server + path, preload_content=False, timeout=timeout, retries=False)
        seen, rest, end = [], b"", time.monotonic() + seconds * PATIENCE
        # The caller checks the events, so a timeout or a closed connection only ends the list.
        with answer, suppress(urllib3.exceptions.HTTPError, OSError):
            assert answer.status == 200, f"GET {path}: {answer.status} {answer.data[:400]}"
            for piece in answer.stream(amt=None):
                *lines, rest = (rest + piece).split(b"\n")
                for line in filter(None, lines):
                    event = json.loads(line)
                    seen.append((event["type"], event["object"]))
                    if until and until(*seen[-1]):
                        return seen
                if time.monotonic() > end:
                    break
        return seen

    def wait(self, condition, seconds=60, what=""):
        """Return the first true value of ``condition()``. A failed assertion or a missing field counts as false."""
        end, pause = time.monotonic() + seconds * PATIENCE, 0.02
        while True:
            try:
                if last := condition():
                    return last
            except (AssertionError, KeyError, IndexError, TypeError) as error:
                last = error
            if time.monotonic() > end:
                pytest.fail(f"not within {seconds * PATIENCE:g} s: {what or 'the condition'}: {str(last)[:1500]}")
            time.sleep(pause)
            pause = min(pause * 1.5, 1.0)

    def phase(self, name, ns, *phases, seconds=90):
        """Wait until the pod is in one of these phases, and return it."""

        def reached():
            found = self.ok("GET", f"/api/v1/namespaces/{ns}/pods/{name}")
            assert found["status"].get("phase") in phases, found["status"]
            return found

        return self.wait(reached, seconds, f"pod {name} {'/'.join(phases)}")

    def run(self, ns, name, command, seconds=60, **spec):
        """Run a pod to its end, and return its phase and its log."""
        self.apply(pod(name, command, restartPolicy="Never", **spec), ns=ns)
        done = self.phase(name, ns, "Succeeded", "Failed", seconds=seconds)
        return done["status"]["phase"], self.kubectl("logs", name, "-n", ns)


class Watching:
    """A watch that runs in a thread and appends its events to ``seen``. It ends at the first event after ``ended``."""

    def __init__(self, api, path, seconds=60):
        self.seen, self.api, self.ended = [], api, False
        threading.Thread(target=api.watch, args=(path, seconds, self._take), daemon=True).start()

    def _take(self, kind, found):
        self.seen.append((kind, found))
        return self.ended

    def wait(self, kind, fits=lambda found: True, seconds=20):
        """Return the object of the first event of this type that fits."""
        return self.api.wait(
            lambda: [o for k, o in list(self.seen) if k == kind and fits(o)], seconds, f"event {kind}"
        )[0]


def pod(name, command=None, image=None, labels=None, container=None, annotations=None, containers=(), **spec):
    """Return a pod with the container ``c``, and further ``containers``. ``container`` and ``spec`` add fields."""
    first = {"name": "c", "image": image or IMAGE, "imagePullPolicy": "IfNotPresent"}
    if command:
        first["command"] = command if isinstance(command, list) else ["sh", "-c", command]
    metadata = {"name": name, "labels": labels or {"app": name}}
    if annotations:
        metadata["annotations"] = annotations
    spec = {"terminationGracePeriodSeconds": 1, **spec, "containers": [first | (container or {}), *containers]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def manifest(objects):
    """Return the objects as one input for kubectl."""
    return json.dumps({"apiVersion": "v1", "kind": "List", "items": objects})


def unique(stem="x"):
    return f"{stem}-{secrets.token_hex(4)}"
