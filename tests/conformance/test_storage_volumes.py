"""Volumes made of objects: ConfigMaps, Secrets, the pod's own fields, and several in one."""

import base64

from tests.conformance.node_env_support import between
from tests.conformance.pods import named, place, ready, run, shell
from tests.conformance.storage_volumes_support import MOUNTED, NAME, downward, made, volume
from tests.conformance.support import pod, unique

MERGE = "application/merge-patch+json"
MAPPED, MAPPED_0400 = (
    [{"key": "data-2", "path": "path/to/two"}],
    [{"key": "data-2", "path": "path/to/two", "mode": 0o400}],
)
USER = {"runAsUser": 1000}


@named(
    "kind, projected, given, user, mode",
    {
        "[sig-storage] ConfigMap should be consumable from pods in volume": ("configMap", False, {}, {}, "-rw-r--r--"),
        "[sig-storage] ConfigMap should be consumable from pods in volume as non-root": (
            "configMap",
            False,
            {},
            USER,
            "-rw-r--r--",
        ),
        "[sig-storage] ConfigMap should be consumable from pods in volume with defaultMode set": (
            "configMap",
            False,
            {"mode": 0o400},
            {},
            "-r--------",
        ),
        "[sig-storage] ConfigMap should be consumable from pods in volume with mappings": (
            "configMap",
            False,
            {"items": MAPPED},
            {},
            "-rw-r--r--",
        ),
        "[sig-storage] ConfigMap should be consumable from pods in volume with mappings and Item mode set": (
            "configMap",
            False,
            {"items": MAPPED_0400},
            {},
            "-r--------",
        ),
        "[sig-storage] ConfigMap should be consumable from pods in volume with mappings as non-root": (
            "configMap",
            False,
            {"items": MAPPED},
            USER,
            "-rw-r--r--",
        ),
        "[sig-storage] Projected configMap should be consumable from pods in volume": (
            "configMap",
            True,
            {},
            {},
            "-rw-r--r--",
        ),
        "[sig-storage] Projected configMap should be consumable from pods in volume as non-root": (
            "configMap",
            True,
            {},
            USER,
            "-rw-r--r--",
        ),
        "[sig-storage] Projected configMap should be consumable from pods in volume with defaultMode set": (
            "configMap",
            True,
            {"mode": 0o400},
            {},
            "-r--------",
        ),
        "[sig-storage] Projected configMap should be consumable from pods in volume with mappings": (
            "configMap",
            True,
            {"items": MAPPED},
            {},
            "-rw-r--r--",
        ),
        "[sig-storage] Projected configMap should be consumable from pods in volume with mappings and Item mode set": (
            "configMap",
            True,
            {"items": MAPPED_0400},
            {},
            "-r--------",
        ),
        "[sig-storage] Projected configMap should be consumable from pods in volume with mappings as non-root": (
            "configMap",
            True,
            {"items": MAPPED},
            USER,
            "-rw-r--r--",
        ),
        "[sig-storage] Projected secret should be consumable from pods in volume": (
            "secret",
            True,
            {},
            {},
            "-rw-r--r--",
        ),
        "[sig-storage] Projected secret should be consumable from pods in volume as non-root with "
        "defaultMode and fsGroup set": (
            "secret",
            True,
            {"mode": 0o440},
            {**USER, "fsGroup": 1001},
            "-r--r-----",
        ),
        "[sig-storage] Projected secret should be consumable from pods in volume with defaultMode set": (
            "secret",
            True,
            {"mode": 0o400},
            {},
            "-r--------",
        ),
        "[sig-storage] Projected secret should be consumable from pods in volume with mappings": (
            "secret",
            True,
            {"items": MAPPED},
            {},
            "-rw-r--r--",
        ),
        "[sig-storage] Projected secret should be consumable from pods in volume with mappings and Item Mode set": (
            "secret",
            True,
            {"items": MAPPED_0400},
            {},
            "-r--------",
        ),
        "[sig-storage] Secrets should be consumable from pods in volume": ("secret", False, {}, {}, "-rw-r--r--"),
        "[sig-storage] Secrets should be consumable from pods in volume as non-root with defaultMode and fsGroup set": (
            "secret",
            False,
            {"mode": 0o440},
            {**USER, "fsGroup": 1001},
            "-r--r-----",
        ),
        "[sig-storage] Secrets should be consumable from pods in volume with defaultMode set": (
            "secret",
            False,
            {"mode": 0o400},
            {},
            "-r--------",
        ),
        "[sig-storage] Secrets should be consumable from pods in volume with mappings": (
            "secret",
            False,
            {"items": MAPPED},
            {},
            "-rw-r--r--",
        ),
        "[sig-storage] Secrets should be consumable from pods in volume with mappings and Item Mode set": (
            "secret",
            False,
            {"items": MAPPED_0400},
            {},
            "-r--------",
        ),
    },
)
def test_files(api, ns, kind, projected, given, user, mode):
    """Each key is a file with the given mode and path, and the container's user can read it."""
    api.apply(made(kind, data_1="value-1", data_2="value-2"), ns=ns)
    files = {"path/to/two": "value-2"} if "items" in given else {"data-1": "value-1", "data-2": "value-2"}
    command = (
        "cd /v; for f in $(find . -follow -type f -not -path './..*'); do echo $f $(stat -Lc %A $f) $(cat $f); done"
    )
    phase, log, _ = run(
        api, ns, command, volumes=[volume(kind, projected, **given)], securityContext=user, container=MOUNTED
    )
    assert (phase, sorted(log.splitlines())) == (
        "Succeeded",
        [f"./{path} {mode} {value}" for path, value in files.items()],
    )


@named(
    "kind, projected",
    {
        "[sig-storage] ConfigMap should be consumable in multiple volumes in the same pod": ("configMap", False),
        "[sig-storage] Projected configMap should be consumable in multiple volumes in the same pod": (
            "configMap",
            True,
        ),
        "[sig-storage] Projected secret should be consumable in multiple volumes in a pod": ("secret", True),
        "[sig-storage] Secrets should be consumable in multiple volumes in a pod": ("secret", False),
    },
)
def test_two_volumes(api, ns, kind, projected):
    """One object in two volumes of a pod."""
    api.apply(made(kind, data_1="value-1"), ns=ns)
    volumes = [{**volume(kind, projected, mode=0o400), "name": one} for one in ("v", "w")]
    phase, log, _ = run(
        api,
        ns,
        "cd /; for f in v/data-1 w/data-1; do echo $(stat -Lc %a $f) $(cat $f); done",
        volumes=volumes,
        container={"volumeMounts": [{"name": one, "mountPath": f"/{one}"} for one in ("v", "w")]},
    )
    assert (phase, log) == ("Succeeded", "400 value-1\n400 value-1")


def test_binary(api, ns):
    """[sig-storage] ConfigMap binary data should be reflected in volume"""
    data = bytes([0xDE, 0xCA, 0xFE, 0xBA, 0xD0, 0xFE, 0xFF, 0x00, 0x0A])
    api.apply({**made("configMap", data_1="value-1"), "binaryData": {"dump": base64.b64encode(data).decode()}}, ns=ns)
    phase, log, _ = run(
        api, ns, "cat /v/data-1; echo; od -An -tx1 /v/dump", volumes=[volume("configMap", False)], container=MOUNTED
    )
    text, dumped = log.split("\n")
    assert (phase, text, bytes.fromhex(dumped)) == ("Succeeded", "value-1", data)


def sees(api, ns, path, content, seconds=150):
    """Wait until the file in the pod has this content. With None, wait until the file is missing."""
    api.wait(
        lambda: shell(api, ns, "one", f"cat {path} 2>/dev/null || echo MISSING") == (content or "MISSING"),
        seconds,
        f"{path} is {content}",
    )


@named(
    "kind, projected",
    {
        "[sig-storage] ConfigMap updates should be reflected in volume": ("configMap", False),
        "[sig-storage] Projected configMap updates should be reflected in volume": ("configMap", True),
    },
)
def test_update(api, ns, kind, projected):
    """Files follow their object."""
    api.apply(made(kind, data_1="value-1"), ns=ns)
    place(api, ns, pod("one", "sleep infinity", volumes=[volume(kind, projected)], container=MOUNTED))
    ready(api, ns, "one")
    sees(api, ns, "/v/data-1", "value-1")
    api.apply(made(kind, data_1="value-2"), ns=ns)
    sees(api, ns, "/v/data-1", "value-2")


@named(
    "kind, projected",
    {
        "[sig-storage] ConfigMap optional updates should be reflected in volume": ("configMap", False),
        "[sig-storage] Projected configMap optional updates should be reflected in volume": ("configMap", True),
        "[sig-storage] Projected secret optional updates should be reflected in volume": ("secret", True),
        "[sig-storage] Secrets optional updates should be reflected in volume": ("secret", False),
    },
)
def test_optional_updates(api, ns, kind, projected):
    """The files of optional sources are created, changed and deleted with their objects."""
    api.apply(made(kind, "update", data_1="value-1"), made(kind, "delete", data_1="value-1"), ns=ns)
    parts = "create", "update", "delete"
    volumes = [{**volume(kind, projected, part, optional=True), "name": part} for part in parts]
    place(
        api,
        ns,
        pod(
            "one",
            "sleep infinity",
            volumes=volumes,
            container={"volumeMounts": [{"name": part, "mountPath": f"/v/{part}"} for part in parts]},
        ),
    )
    ready(api, ns, "one")
    for part in parts:
        sees(api, ns, f"/v/{part}/data-1", None if part == "create" else "value-1")
    api.apply(made(kind, "create", data_1="value-1"), made(kind, "update", data_3="value-3"), ns=ns)
    api.kubectl("delete", kind.lower(), "delete", "-n", ns)
    sees(api, ns, "/v/create/data-1", "value-1")
    sees(api, ns, "/v/update/data-3", "value-3")
    sees(api, ns, "/v/update/data-1", None)
    sees(api, ns, "/v/delete/data-1", None)


def test_namesake(api, ns):
    """[sig-storage] Secrets should be able to mount in a volume regardless of a different secret existing with same
    name in different namespace"""
    other = unique("conf-other")
    api.kubectl("create", "namespace", other)
    try:
        api.apply(made("secret", data_1="wrong"), ns=other)
        api.apply(made("secret", data_1="value-1"), ns=ns)
        phase, log, _ = run(
            api, ns, "cat /v/data-1; stat -Lc ' %A' /v/data-1", volumes=[volume("secret", False)], container=MOUNTED
        )
        assert (phase, log) == ("Succeeded", "value-1 -rw-r--r--")
    finally:
        api.kubectl("delete", "namespace", other, "--wait=false")


@named(
    "kind",
    {
        "[sig-storage] ConfigMap should be immutable if `immutable` field is set": "configMap",
        "[sig-storage] Secrets should be immutable if `immutable` field is set": "secret",
    },
)
def test_immutable(api, ns, kind):
    """Only the metadata of an immutable object can change. The object can be deleted."""
    path = f"/api/v1/namespaces/{ns}/{kind.lower()}s/source"
    api.apply(made(kind, data_1="value-1"), ns=ns)

    def put(**change):
        return api.request("PUT", path, {**api.ok("GET", path), **change})[0]

    new = {"data": {"data-1": "bmV3"}}
    assert (put(**new), put(immutable=True)) == (200, 200)
    assert (put(data={"data-1": "b3RoZXI="}), put(immutable=False), put(immutable=None)) == (422, 422, 422)
    metadata = api.ok("GET", path)["metadata"]
    assert put(metadata={**metadata, "labels": {"new": "yes"}}) == 200
    assert (api.ok("GET", path)["data"], api.ok("GET", path)["immutable"]) == (new["data"], True)
    api.ok("DELETE", path)


def amount_of(what, **more):
    return {"path": "f", "resourceFieldRef": {"containerName": "c", "resource": what, **more}}


SIZE = {"resources": {"requests": {"cpu": "25m", "memory": "32Mi"}, "limits": {"cpu": "1250m", "memory": "64Mi"}}}
DOWNWARD = {
    "should provide container's cpu limit": (amount_of("limits.cpu"), None, "2 644"),
    "should provide container's cpu request": (amount_of("requests.cpu", divisor="1m"), None, "25 644"),
    "should provide container's memory limit": (amount_of("limits.memory"), None, "67108864 644"),
    "should provide container's memory request": (amount_of("requests.memory", divisor="1Mi"), None, "32 644"),
    "should provide podname only": (NAME, None, "one 644"),
    "should set DefaultMode on files": (NAME, 0o400, "one 400"),
    "should set mode on item file": ({**NAME, "mode": 0o400}, None, "one 400"),
}
BOTH = {"Downward API volume": False, "Projected downwardAPI": True}


@named(
    "projected, item, mode, printed",
    {
        f"[sig-storage] {kind} {name}": (projected, *case)
        for kind, projected in BOTH.items()
        for name, case in DOWNWARD.items()
    },
)
def test_downward(api, ns, projected, item, mode, printed):
    """A file contains a field of the pod, or a resource of its container."""
    phase, log, _ = run(
        api,
        ns,
        "echo $(cat /v/f) $(stat -Lc %a /v/f)",
        volumes=[downward(projected, item, mode=mode)],
        container={**MOUNTED, **SIZE},
    )
    assert (phase, log) == ("Succeeded", printed)


@named(
    "projected, what",
    {
        f"[sig-storage] {kind} should provide node allocatable ({what}) as default {what} limit if the limit "
        "is not set": (
            projected,
            what,
        )
        for kind, projected in BOTH.items()
        for what in ("cpu", "memory")
    },
)
def test_downward_default(api, ns, projected, what):
    """Without a limit, the file contains the node's allocatable amount."""
    phase, log, found = run(
        api, ns, "cat /v/f", volumes=[downward(projected, amount_of(f"limits.{what}"))], container=MOUNTED
    )
    assert phase == "Succeeded", log
    assert between(api, found["spec"]["nodeName"], what, log), log


@named(
    "projected, what",
    {
        f"[sig-storage] {kind} should update {what} on modification": (projected, what)
        for kind, projected in BOTH.items()
        for what in ("annotations", "labels")
    },
)
def test_downward_update(api, ns, projected, what):
    """Labels and annotations in a file follow those of the pod."""
    body = pod(
        "one",
        "sleep infinity",
        volumes=[downward(projected, {"path": "f", "fieldRef": {"fieldPath": f"metadata.{what}"}})],
        container=MOUNTED,
    )
    body["metadata"][what] = {"a": "1", "b": "2"}
    place(api, ns, body)
    ready(api, ns, "one")

    def lines():
        return [line for line in shell(api, ns, "one", "cat /v/f").splitlines() if "kubernetes.io/" not in line]

    api.wait(lambda: lines() == ['a="1"', 'b="2"'], 20, "the first values")
    api.ok("PATCH", f"/api/v1/namespaces/{ns}/pods/one", {"metadata": {what: {"b": "two", "c": "3"}}}, content=MERGE)
    api.wait(lambda: lines() == ['a="1"', 'b="two"', 'c="3"'], 150, "the new values")


def test_projected_together(api, ns):
    """[sig-storage] Projected combined should project all components that make up the projection API"""
    api.apply(made("configMap", "map", data_1="of the map"), made("secret", data_1="of the secret"), ns=ns)
    fields = [
        NAME,
        *(
            {**amount_of(what, divisor="1" if "memory" in what else "1m"), "path": what}
            for what in ("limits.cpu", "requests.cpu", "limits.memory", "requests.memory")
        ),
    ]
    sources = [
        {"configMap": {"name": "map", "items": [{"key": "data-1", "path": "map"}]}},
        {"secret": {"name": "source", "items": [{"key": "data-1", "path": "secret"}]}},
        {"downwardAPI": {"items": fields}},
    ]
    command = (
        "cd /v; for f in map secret f limits.cpu requests.cpu limits.memory requests.memory; do cat $f; echo; done"
    )
    phase, log, _ = run(
        api, ns, command, volumes=[{"name": "v", "projected": {"sources": sources}}], container={**MOUNTED, **SIZE}
    )
    assert (phase, log.splitlines()) == (
        "Succeeded",
        ["of the map", "of the secret", "one", "1250", "25", "67108864", "33554432"],
    )
