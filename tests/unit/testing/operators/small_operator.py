"""An operator for Pages that starts in milliseconds. Each Page gets a ConfigMap, and then a Secret.

The argument switches a bug on: crash, restless, spinning, leak, stuck, restore, invalid or invalid-secret. With
``immutable``, the ConfigMap keeps its first text. ``listen PORT`` opens a port.
"""

import http.client
import json
import os
import re
import socket
import sys

BUG = sys.argv[1] if len(sys.argv) > 1 else ""
with open(os.environ["KUBECONFIG"]) as kubeconfig:
    SERVER = re.search(r"server: http://(\S+)", kubeconfig.read())[1]
PAGES = "/apis/example.com/v1/namespaces/default/pages"
CORE = "/api/v1/namespaces/default"
handled = set()


def send(method, path, body=None):
    connection = http.client.HTTPConnection(SERVER)
    form = "application/merge-patch+json" if method == "PATCH" else "application/json"
    connection.request(method, path, body and json.dumps(body), {"Content-Type": form})
    answer = connection.getresponse()
    if answer.status >= 429:
        raise OSError(f"status {answer.status}")
    return answer


def reconcile(page):
    meta = page["metadata"]
    name = meta["name"]
    if "deletionTimestamp" in meta or (BUG == "restore" and (meta["uid"], meta["generation"]) in handled):
        return
    owner = {"apiVersion": "example.com/v1", "kind": "Page", "name": name, "uid": meta["uid"]}
    child = {"name": name, "ownerReferences": [] if BUG == "leak" else [owner]}
    text = {"metadata": child, "data": {"text": page["spec"]["text"]}}
    if BUG == "invalid":
        send("POST", f"{CORE}/configmaps", text | {"data": {"not a key": ""}})
        send("PATCH", f"{PAGES}/{name}/status", {"status": {"phase": "Failed"}})
        return
    is_new = send("POST", f"{CORE}/configmaps", text).status == 201
    if not is_new and BUG != "immutable":
        send("PATCH", f"{CORE}/configmaps/{name}", text)
    if is_new or BUG != "crash":
        key = "not a key" if BUG == "invalid-secret" else "token"
        send("POST", f"{CORE}/secrets", {"metadata": child, "stringData": {key: os.urandom(8).hex()}})
    if BUG == "stuck":
        send("PATCH", f"{PAGES}/{name}", {"metadata": {"finalizers": ["example.com/cleanup"]}})
    if BUG == "restless":
        send("PATCH", f"{PAGES}/{name}/status", {"status": {"visits": page.get("status", {}).get("visits", 0) + 1}})
    while BUG == "spinning":
        send("POST", f"{CORE}/configmaps", text)
    handled.add((meta["uid"], meta["generation"]))


def follow():
    pages = json.load(send("GET", f"{PAGES}?resourceVersion=0"))
    for page in pages["items"]:
        reconcile(page)
    for line in send("GET", f"{PAGES}?watch=true&resourceVersion={pages['metadata']['resourceVersion']}"):
        event = json.loads(line)
        if event["type"] in ("ADDED", "MODIFIED"):
            reconcile(event["object"])


if __name__ == "__main__":
    listener = socket.create_server(("127.0.0.1", int(sys.argv[2]))) if BUG == "listen" else None
    while True:
        try:
            follow()
        except (OSError, http.client.HTTPException) as error:
            sys.stdout.write(f"starting again after {error}\n")
            sys.stdout.flush()
