"""Creates, reads and waits for pods. HTTP requests do that, because they cost less than a start of kubectl."""

import pytest

from tests.conformance.support import pod


def named(arguments, cases):
    """Parametrize a test of several behaviours. ``cases`` maps the name of each to the values of the arguments."""
    return pytest.mark.parametrize(arguments, cases.values(), ids=cases)


def gone(api, path):
    return api.request("GET", path)[0] == 404


def place(api, ns, *pods):
    for body in pods:
        api.ok("POST", f"/api/v1/namespaces/{ns}/pods", body)


def look(api, ns, name):
    return api.ok("GET", f"/api/v1/namespaces/{ns}/pods/{name}")


def container(found, name="c", kind="containerStatuses"):
    """Return the status of a container, or {} if it has none yet."""
    return next((one for one in found["status"].get(kind, ()) if one["name"] == name), {})


def reach(api, ns, name, *phases, seconds=90):
    """Wait until the pod is in one of these phases, and return it."""
    return api.phase(name, ns, *phases, seconds=seconds)


def ready(api, ns, name, seconds=90):
    """Wait until the pod is ready, and return it."""

    def there():
        found = look(api, ns, name)
        assert {"Ready": "True"}.items() <= {
            one["type"]: one["status"] for one in found["status"].get("conditions", ())
        }.items(), found["status"]
        return found

    return api.wait(there, seconds, f"pod {name} ready")


def logs(api, ns, name, container="c"):
    status, text = api.request("GET", f"/api/v1/namespaces/{ns}/pods/{name}/log?container={container}", raw=True)
    assert status == 200, text
    return text.decode().strip()


def run(api, ns, command, name="one", seconds=90, **fields):
    """Run a pod to its end, and return its phase, its log and the pod."""
    place(api, ns, pod(name, command, restartPolicy="Never", **fields))
    found = reach(api, ns, name, "Succeeded", "Failed", seconds=seconds)
    return found["status"]["phase"], logs(api, ns, name), found


def shell(api, ns, name, line, container="c"):
    """Run a shell command in a container, and return its output."""
    return api.kubectl("exec", name, "-n", ns, "-c", container, "--", "sh", "-c", line)
