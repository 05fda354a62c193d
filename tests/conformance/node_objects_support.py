"""Helpers that ``test_node_objects`` shares with other test files."""

import json

from tests.conformance.pods import gone
from tests.conformance.support import unique

MERGE = "application/merge-patch+json"
VERBS = {"create", "get", "list", "watch", "update", "patch", "delete", "deletecollection"}


def discovered(api, path):
    """The kind is in all three documents of discovery, with all its verbs."""
    group, version, *_, resource = path.split("/")[2:]
    assert f"{group}/{version}" in [v["groupVersion"] for g in api.ok("GET", "/apis")["groups"] for v in g["versions"]]
    status, answer = api.request("GET", f"/apis/{group}", raw=True)
    assert status == 200, f"/apis/{group}: {status} {answer}"
    assert version in [v["version"] for v in json.loads(answer)["versions"]], f"/apis/{group}: {status} {answer}"
    (found,) = [r for r in api.ok("GET", f"/apis/{group}/{version}")["resources"] if r["name"] == resource]
    assert set(found["verbs"]) >= VERBS, found


def lifecycle(api, path, kind, **fields):
    """One object is created, read, listed, watched, patched, updated and deleted; two more go as a collection."""
    at = path.split("/namespaces/")[0] if "/namespaces/" in path else path.rpartition("/")[0]
    label, version = unique("life"), at.removeprefix("/apis/").removeprefix("/api/")
    names = [f"{label}-{n}" for n in range(3)]
    bodies = [
        {"apiVersion": version, "kind": kind, "metadata": {"name": name, "labels": {"life": label}}, **fields}
        for name in names
    ]
    chosen, one = f"{path}?labelSelector=life%3D{label}", f"{path}/{names[0]}"
    since = api.ok("GET", chosen)["metadata"]["resourceVersion"]
    try:
        made = [api.ok("POST", path, body) for body in bodies]
        assert api.request("POST", path, bodies[0])[0] == 409, "created twice"
        read = api.ok("GET", one)
        assert (read["metadata"]["name"], read["metadata"]["uid"]) == (names[0], made[0]["metadata"]["uid"])
        assert [item["metadata"]["name"] for item in api.ok("GET", chosen)["items"]] == names
        patched = api.ok("PATCH", one, {"metadata": {"labels": {"patched": "yes"}}}, content=MERGE)
        assert patched["metadata"]["labels"] == {"life": label, "patched": "yes"}
        patched["metadata"]["labels"]["updated"] = "yes"
        assert api.ok("PUT", one, patched)["metadata"]["labels"] == {"life": label, "patched": "yes", "updated": "yes"}
        assert api.request("PUT", one, patched)[0] == 409, "updated from an old version"
        assert api.ok("GET", one)["metadata"]["labels"]["updated"] == "yes"
        api.ok("DELETE", one)
        api.wait(lambda: gone(api, one), 20, "deleted")
        assert [item["metadata"]["name"] for item in api.ok("GET", chosen)["items"]] == names[1:]
        api.ok("DELETE", chosen)
        api.wait(lambda: not api.ok("GET", chosen)["items"], 20, "collection deleted")
        seen = api.watch(
            f"{chosen}&watch=1&resourceVersion={since}",
            10,
            until=lambda event, thing: event == "DELETED" and thing["metadata"]["name"] == names[2],
        )
        life = [(event, *thing["metadata"]["labels"]) for event, thing in seen if thing["metadata"]["name"] == names[0]]
        assert life[0] == ("ADDED", "life"), life
        assert life[-1][0] == "DELETED", life
        assert {("MODIFIED", "life", "patched"), ("MODIFIED", "life", "patched", "updated")} <= set(life), life
    finally:
        api.request("DELETE", chosen)
