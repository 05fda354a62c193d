"""Environment variables of containers, and their expansion in commands and paths."""

from tests.conformance.node_env_support import between
from tests.conformance.pods import container, logs, look, named, place, reach, ready, run, shell
from tests.conformance.support import pod


def variables(api, ns, env=(), env_from=(), **fields):
    """Return the output of ``env``, and the pod. No shell runs it, because a shell drops unusual names."""
    phase, log, found = run(api, ns, ["env"], container={"env": list(env), "envFrom": list(env_from), **fields})
    assert phase == "Succeeded", log
    return set(log.splitlines()), found


def make(api, ns, kind, **data):
    api.apply(
        {
            "apiVersion": "v1",
            "kind": kind,
            "metadata": {"name": "source"},
            {"ConfigMap": "data", "Secret": "stringData"}[kind]: {
                key.replace("_", "-"): value for key, value in data.items()
            },
        },
        ns=ns,
    )


@named(
    "kind",
    {
        "[sig-node] ConfigMap should be consumable as environment variable names with various prefixes": "ConfigMap",
        "[sig-node] Secrets should be consumable as environment variable names variable names with "
        "various prefixes": "Secret",
    },
)
def test_prefixes(api, ns, kind):
    """Names of variables may have all printable characters but '='."""
    make(api, ns, kind, data_1="value-1")
    prefixes = ["p-", "1-", "$_-", "!@%. ", "Ab_"]
    seen, _ = variables(
        api,
        ns,
        env_from=[{"prefix": prefix, f"{kind[0].lower()}{kind[1:]}Ref": {"name": "source"}} for prefix in prefixes],
    )
    assert {f"{prefix}data-1=value-1" for prefix in prefixes} <= seen


@named(
    "kind",
    {
        "[sig-node] ConfigMap should be consumable via environment variable": "ConfigMap",
        "[sig-node] Secrets should be consumable from pods in env vars": "Secret",
    },
)
def test_one_key(api, ns, kind):
    """A variable has the value of a key."""
    make(api, ns, kind, data_1="value-1", data_2="value-2")
    seen, _ = variables(
        api,
        ns,
        env=[{"name": "ONE", "valueFrom": {f"{kind[0].lower()}{kind[1:]}KeyRef": {"name": "source", "key": "data-1"}}}],
    )
    assert "ONE=value-1" in seen
    assert not any("value-2" in line for line in seen)


@named(
    "kind",
    {
        "[sig-node] ConfigMap should be consumable via the environment": "ConfigMap",
        "[sig-node] Secrets should be consumable via the environment": "Secret",
    },
)
def test_all_keys(api, ns, kind):
    """All keys are variables, with and without a prefix."""
    make(api, ns, kind, data_1="value-1", data_2="value-2", data_3="value-3")
    source = {f"{kind[0].lower()}{kind[1:]}Ref": {"name": "source"}}
    seen, _ = variables(api, ns, env_from=[source, {"prefix": "p-", **source}])
    assert {f"{prefix}data-{n}=value-{n}" for prefix in ("", "p-") for n in (1, 2, 3)} <= seen


def resource(name, what):
    return {"name": name, "valueFrom": {"resourceFieldRef": {"resource": what}}}


def field(name, path):
    return {"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}


def test_downward_resources(api, ns):
    """[sig-node] Downward API should provide container's limits.cpu/memory and requests.cpu/memory as env vars"""
    env = [
        resource("CPU_LIMIT", "limits.cpu"),
        resource("MEMORY_LIMIT", "limits.memory"),
        resource("CPU_REQUEST", "requests.cpu"),
        resource("MEMORY_REQUEST", "requests.memory"),
    ]
    seen, _ = variables(
        api,
        ns,
        env=env,
        resources={"requests": {"cpu": "20m", "memory": "32Mi"}, "limits": {"cpu": "1250m", "memory": "64Mi"}},
    )
    assert {"CPU_LIMIT=2", "MEMORY_LIMIT=67108864", "CPU_REQUEST=1", "MEMORY_REQUEST=33554432"} <= seen


def test_downward_default_limits(api, ns):
    """[sig-node] Downward API should provide default limits.cpu/memory from node allocatable"""
    seen, found = variables(
        api, ns, env=[resource("CPU_LIMIT", "limits.cpu"), resource("MEMORY_LIMIT", "limits.memory")]
    )
    told = dict(line.split("=", 1) for line in seen if "_LIMIT=" in line)
    assert between(api, found["spec"]["nodeName"], "cpu", told["CPU_LIMIT"])
    assert between(api, found["spec"]["nodeName"], "memory", told["MEMORY_LIMIT"])


@named(
    "wanted",
    {
        "[sig-node] Downward API should provide host IP as an env var": {
            "status.hostIP": lambda pod: pod["status"]["hostIP"]
        },
        "[sig-node] Downward API should provide hostIPs as an env var": {
            "status.hostIPs": lambda pod: ",".join(one["ip"] for one in pod["status"]["hostIPs"])
        },
        "[sig-node] Downward API should provide pod UID as env vars": {
            "metadata.uid": lambda pod: pod["metadata"]["uid"]
        },
        "[sig-node] Downward API should provide pod name, namespace and IP address as env vars": {
            "metadata.name": lambda pod: pod["metadata"]["name"],
            "metadata.namespace": lambda pod: pod["metadata"]["namespace"],
            "status.podIP": lambda pod: pod["status"]["podIP"],
        },
    },
)
def test_downward_fields(api, ns, wanted):
    """Variables with fields of the pod."""
    seen, found = variables(api, ns, env=[field(f"FIELD_{n}", path) for n, path in enumerate(wanted)])
    assert all(read(found) for read in wanted.values())
    assert {f"FIELD_{n}={read(found)}" for n, read in enumerate(wanted.values())} <= seen


def test_composed(api, ns):
    """[sig-node] Variable Expansion should allow composing env vars into new env vars"""
    seen, _ = variables(
        api,
        ns,
        env=[
            {"name": "FOO", "value": "foo"},
            {"name": "BAR", "value": "bar"},
            {"name": "BOTH", "value": "$(FOO);;$(BAR);;$(NONE);;$$(FOO)"},
        ],
    )
    assert "BOTH=foo;;bar;;$(NONE);;$(FOO)" in seen


@named(
    "given",
    {
        "[sig-node] Variable Expansion should allow substituting values in a container's args": lambda line: {
            "command": ["sh", "-c"],
            "args": [line],
        },
        "[sig-node] Variable Expansion should allow substituting values in a container's command": lambda line: {
            "command": ["sh", "-c", line]
        },
    },
)
def test_in_commands(api, ns, given):
    """Names of variables in commands and arguments are replaced before these run."""
    line = "ONE=wrong; echo '$(ONE) $$(ONE)'"
    phase, log, _ = run(api, ns, None, container={**given(line), "env": [{"name": "ONE", "value": "right"}]})
    assert (phase, log) == ("Succeeded", "right $(ONE)")


def below(expression, env, command="sleep infinity", annotations=None):
    """Return a pod that mounts a ``subPathExpr`` of its volume at /part, and the whole volume at /whole."""
    mounts = [{"name": "v", "mountPath": "/part", "subPathExpr": expression}, {"name": "v", "mountPath": "/whole"}]
    return pod(
        "one",
        command,
        restartPolicy="Never",
        annotations=annotations,
        container={"env": env, "volumeMounts": mounts},
        volumes=[{"name": "v", "emptyDir": {}}],
    )


def test_subpath(api, ns):
    """[sig-node] Variable Expansion should allow substituting values in a volume subpath"""
    place(api, ns, below("$(POD_NAME)/x", [field("POD_NAME", "metadata.name")], "touch /part/f; find /whole -type f"))
    reach(api, ns, "one", "Succeeded")
    assert logs(api, ns, "one") == "/whole/one/x/f"


def refused(api, ns):
    """Wait until the container reports CreateContainerConfigError."""

    def waits():
        state = container(look(api, ns, "one")).get("state", {})
        assert state.get("waiting", {}).get("reason") == "CreateContainerConfigError", state
        return True

    api.wait(waits, 40, "refused")


@named(
    "value",
    {
        "[sig-node] Variable Expansion should fail substituting values in a volume subpath with absolute path": "/tmp",
        "[sig-node] Variable Expansion should fail substituting values in a volume subpath with backticks": "..",
    },
)
def test_subpath_outside(api, ns, value):
    """Variables cannot lead out of the volume."""
    place(api, ns, below("$(PLACE)", [{"name": "PLACE", "value": value}]))
    refused(api, ns)


def test_subpath_mended(api, ns):
    """[sig-node] Variable Expansion should verify that a failing subpath expansion can be modified during the
    lifecycle of a container"""
    place(api, ns, below("$(PLACE)/x", [field("PLACE", "metadata.annotations['place']")], annotations={"other": "x"}))
    refused(api, ns)
    api.kubectl("annotate", "pod", "one", "-n", ns, "place=here")
    ready(api, ns, "one", 150)
    api.kubectl("delete", "pod", "one", "-n", ns)


def test_subpath_written(api, ns):
    """[sig-node] Variable Expansion should succeed in writing subpaths in container"""
    place(
        api, ns, below("$(PLACE)/x", [field("PLACE", "metadata.annotations['place']")], annotations={"place": "here"})
    )
    ready(api, ns, "one")
    shell(api, ns, "one", "touch /whole/here/x/f && test -f /part/f")
    api.kubectl("annotate", "--overwrite", "pod", "one", "-n", ns, "place=elsewhere")
    ready(api, ns, "one")
    api.kubectl("delete", "pod", "one", "-n", ns)  # waits: the volume is cleaned up, whatever the path would be now


def test_services(api, ns):
    """[sig-node] Pods should contain environment variables for services"""
    api.apply(
        pod("server", "python3 -m http.server 8080"),
        {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": "fooservice"},
            "spec": {"selector": {"app": "server"}, "ports": [{"port": 8765, "targetPort": 8080}]},
        },
        ns=ns,
    )
    address = api.get("service", "fooservice", ns)["spec"]["clusterIP"]
    reach(api, ns, "server", "Running")
    seen, _ = variables(api, ns)
    assert {
        f"FOOSERVICE_{line}"
        for line in (
            f"SERVICE_HOST={address}",
            "SERVICE_PORT=8765",
            f"PORT=tcp://{address}:8765",
            f"PORT_8765_TCP=tcp://{address}:8765",
            "PORT_8765_TCP_PORT=8765",
            "PORT_8765_TCP_PROTO=tcp",
            f"PORT_8765_TCP_ADDR={address}",
        )
    } <= seen
