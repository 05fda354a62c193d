"""Volumes of type emptyDir, and subPath."""

from tests.conformance.pods import logs, named, place, ready, run
from tests.conformance.storage_volumes_support import MOUNTED, NAME, downward, made, volume
from tests.conformance.support import BUSYBOX, pod

MODES = {"0644": "-rw-r--r--", "0666": "-rw-rw-rw-", "0777": "-rwxrwxrwx"}


def empty(medium):
    return [{"name": "v", "emptyDir": {"medium": medium} if medium else {}}]


@named(
    "user, mode, medium",
    {
        f"[sig-storage] EmptyDir volumes should support ({user},{mode},{medium})": (user, mode, medium)
        for user in ("non-root", "root")
        for mode in MODES
        for medium in ("default", "tmpfs")
    },
)
def test_files(api, ns, user, mode, medium):
    """Any user can create files of any mode in an emptyDir. The medium Memory is a tmpfs."""
    command = f"echo content > /v/f && chmod {mode} /v/f && cat /v/f && stat -c %A /v/f && stat -fc %T /v"
    phase, log, _ = run(
        api,
        ns,
        command,
        volumes=empty("Memory" if medium == "tmpfs" else ""),
        securityContext={"runAsUser": 1001 if user == "non-root" else 0},
        container=MOUNTED,
    )
    content, shown, kind = log.split()
    assert (phase, content, shown) == ("Succeeded", "content", MODES[mode])
    assert (kind == "tmpfs") is (medium == "tmpfs"), kind


@named(
    "medium",
    {
        "[sig-storage] EmptyDir volumes volume on default medium should have the correct mode": "",
        "[sig-storage] EmptyDir volumes volume on tmpfs should have the correct mode": "Memory",
    },
)
def test_directory_mode(api, ns, medium):
    """All users can write to an emptyDir."""
    phase, log, _ = run(api, ns, "stat -c %A /v && stat -fc %T /v", volumes=empty(medium), container=MOUNTED)
    mode, kind = log.split()
    assert phase == "Succeeded", mode
    assert mode.replace("t", "x") == "drwxrwxrwx", mode
    assert (kind == "tmpfs") is bool(medium), kind


def test_shared(api, ns):
    """[sig-storage] EmptyDir volumes pod should support shared volumes between containers"""
    writer = {
        "name": "w",
        "image": BUSYBOX,
        "imagePullPolicy": "IfNotPresent",
        "command": ["sh", "-c", "sleep 2; echo shared > /w/part; mv /w/part /w/f"],
        "volumeMounts": [{"name": "v", "mountPath": "/w"}],
    }
    phase, log, _ = run(
        api,
        ns,
        "until test -e /v/f; do sleep 0.2; done; cat /v/f",
        volumes=empty(""),
        container=MOUNTED,
        containers=[writer],
    )
    assert (phase, log) == ("Succeeded", "shared")


def test_many_configmaps(api, ns):
    """[sig-storage] EmptyDir wrapper volumes should not cause race condition when used for configmaps"""
    names = [f"m{n}" for n in range(50)]
    api.apply(*(made("configMap", name, data_1=name) for name in names), ns=ns)
    mounts = {
        "volumeMounts": [{"name": name, "mountPath": f"/v/{name}"} for name in names],
        "resources": {"requests": {"cpu": "10m"}},
    }
    template = pod(
        "one",
        "sleep infinity",
        container=mounts,
        volumes=[{"name": name, "configMap": {"name": name}} for name in names],
    )
    spec = {
        "replicas": 5,
        "selector": {"matchLabels": {"app": "one"}},
        "template": {"metadata": template["metadata"], "spec": template["spec"]},
    }
    del template["metadata"]["name"]
    api.apply({"apiVersion": "apps/v1", "kind": "ReplicaSet", "metadata": {"name": "one"}, "spec": spec}, ns=ns)
    api.wait(lambda: api.get("replicaset", "one", ns)["status"].get("readyReplicas") == 5, 180, "5 pods run")
    failed = [event["message"] for event in api.get("events", ns=ns)["items"] if event["reason"] == "FailedMount"]
    assert not failed, failed


def test_no_conflict(api, ns):
    """[sig-storage] EmptyDir wrapper volumes should not conflict"""
    api.apply(made("configMap", data_1="of the map"), made("secret", data_1="of the secret"), ns=ns)
    mounts = {"volumeMounts": [{"name": "v", "mountPath": "/etc/map"}, {"name": "w", "mountPath": "/etc/secret"}]}
    place(
        api,
        ns,
        pod(
            "one",
            "cat /etc/map/data-1; echo; cat /etc/secret/data-1; echo; sleep infinity",
            volumes=[volume("configMap", False), {**volume("secret", False), "name": "w"}],
            container=mounts,
        ),
    )
    ready(api, ns, "one")
    assert logs(api, ns, "one") == "of the map\nof the secret"


ITEM = [{"key": "data-1", "path": "sub/f"}]


@named(
    "source, path, at, printed",
    {
        "[sig-storage] Subpath Atomic writer volumes should support subpaths with configmap pod": (
            volume("configMap", False, items=ITEM),
            "sub",
            "/v",
            "content",
        ),
        "[sig-storage] Subpath Atomic writer volumes should support subpaths with configmap pod with "
        "mountPath of existing file": (
            volume("configMap", False, items=ITEM),
            "sub/f",
            "/etc/resolv.conf",
            "content",
        ),
        "[sig-storage] Subpath Atomic writer volumes should support subpaths with downward pod": (
            downward(False, {**NAME, "path": "sub/f"}),
            "sub",
            "/v",
            "one",
        ),
        "[sig-storage] Subpath Atomic writer volumes should support subpaths with projected pod": (
            volume("configMap", True, items=ITEM),
            "sub",
            "/v",
            "content",
        ),
        "[sig-storage] Subpath Atomic writer volumes should support subpaths with secret pod": (
            volume("secret", False, items=ITEM),
            "sub",
            "/v",
            "content",
        ),
    },
)
def test_subpath(api, ns, source, path, at, printed):
    """A container reads a part of a volume that is made of an object."""
    api.apply(made("configMap", data_1="content"), made("secret", data_1="content"), ns=ns)
    file = at if path == "sub/f" else f"{at}/f"
    phase, log, _ = run(
        api,
        ns,
        f"cat {file}; sleep 3; echo; cat {file}",
        volumes=[source],
        container={"volumeMounts": [{"name": "v", "mountPath": at, "subPath": path}]},
    )
    assert (phase, log.split()) == ("Succeeded", [printed, printed])
