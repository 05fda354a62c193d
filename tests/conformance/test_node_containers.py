"""Containers: commands, hooks, init containers, termination messages, users and privileges."""

from tests.conformance.pods import container, gone, logs, look, named, place, reach, ready, run, shell
from tests.conformance.support import BUSYBOX, IMAGE, IMAGE_ENTRYPOINT, pod


@named(
    "given, printed",
    {
        "[sig-node] Containers should use the image defaults if command and args are blank": (
            {},
            "entrypoint default arguments",
        ),
        "[sig-node] Containers should be able to override the image's default arguments (container cmd)": (
            {"args": ["my", "words"]},
            "entrypoint my words",
        ),
        "[sig-node] Containers should be able to override the image's default command (container entrypoint)": (
            {"command": ["/bin/echo", "mine"]},
            "mine",
        ),
        "[sig-node] Containers should be able to override the image's default command and arguments": (
            {"command": ["/bin/echo", "mine"], "args": ["too"]},
            "mine too",
        ),
    },
)
def test_image_defaults(api, ns, given, printed):
    """The pod's command and arguments replace the defaults of the image."""
    phase, log, _ = run(api, ns, None, image=IMAGE_ENTRYPOINT, container=given)
    assert (phase, log) == ("Succeeded", printed)


def web(api, ns):
    """Start a server that logs its requests, and return its node and its address."""
    place(api, ns, pod("web", "cd /mnt && exec python3 -u -m http.server 8080 2>&1"))
    reach(api, ns, "web", "Running")
    api.wait(lambda: shell(api, ns, "web", "curl -sf localhost:8080 >/dev/null && echo up") == "up", 30, "the server")
    found = look(api, ns, "web")
    return found["spec"]["nodeName"], found["status"]["podIP"]


@named(
    "event, how",
    {
        "[sig-node] Container Lifecycle Hook when create a pod with lifecycle hook should execute poststart "
        "exec hook properly": (
            "postStart",
            "exec",
        ),
        "[sig-node] Container Lifecycle Hook when create a pod with lifecycle hook should execute poststart "
        "http hook properly": (
            "postStart",
            "httpGet",
        ),
        "[sig-node] Container Lifecycle Hook when create a pod with lifecycle hook should execute prestop "
        "exec hook properly": (
            "preStop",
            "exec",
        ),
        "[sig-node] Container Lifecycle Hook when create a pod with lifecycle hook should execute prestop "
        "http hook properly": (
            "preStop",
            "httpGet",
        ),
        "[sig-node] PreStop should call prestop when killing a pod": ("preStop", "post"),
    },
)
def test_hooks(api, ns, event, how):
    """Hooks run after the start of a container, and before it gets SIGTERM."""
    node, address = web(api, ns)
    url = f"http://{address}:8080"
    hook = {
        "exec": {"exec": {"command": ["curl", "-s", f"{url}/?hook"]}},
        "post": {"exec": {"command": ["curl", "-s", "-d", "state", f"{url}/write"]}},
        "httpGet": {"httpGet": {"host": address, "port": 8080, "path": "/?hook"}},
    }[how]
    main = f"trap 'curl -s {url}/?ended; exit' TERM; curl -s {url}/?started; while :; do sleep 0.1; done"
    place(
        api,
        ns,
        pod("one", main, container={"lifecycle": {event: hook}}, nodeName=node, terminationGracePeriodSeconds=60),
    )
    mark = "POST /write" if how == "post" else "GET /?hook"
    ready(api, ns, "one")
    if event == "postStart":
        api.wait(lambda: mark in logs(api, ns, "web"), 20, "the hook")
    else:
        assert mark not in logs(api, ns, "web")
    api.ok("DELETE", f"/api/v1/namespaces/{ns}/pods/one")
    api.wait(lambda: gone(api, f"/api/v1/namespaces/{ns}/pods/one"), 90, "deleted")
    seen = logs(api, ns, "web")
    assert seen.count(mark) == 1, seen
    assert event == "postStart" or seen.index("GET /?started") < seen.index(mark) < seen.index("GET /?ended"), seen


@named(
    "command, fields, said",
    {
        "[sig-node] Container Runtime blackbox test on terminated container should report termination "
        "message as empty when pod succeeds and TerminationMessagePolicy FallbackToLogsOnError is set": (
            "echo logged",
            {},
            None,
        ),
        "[sig-node] Container Runtime blackbox test on terminated container should report termination "
        "message from file when pod succeeds and TerminationMessagePolicy FallbackToLogsOnError is set": (
            "echo logged; printf OK > /dev/termination-log",
            {},
            "OK",
        ),
        "[sig-node] Container Runtime blackbox test on terminated container should report termination "
        "message from log output if TerminationMessagePolicy FallbackToLogsOnError is set": (
            "printf logged; exit 1",
            {},
            "logged",
        ),
        "[sig-node] Container Runtime blackbox test on terminated container should report termination "
        "message if TerminationMessagePath is set as non-root user and at a non-default path": (
            "printf DONE > /dev/termination-custom",
            {
                "terminationMessagePath": "/dev/termination-custom",
                "terminationMessagePolicy": "File",
                "securityContext": {"runAsUser": 1000},
            },
            "DONE",
        ),
    },
)
def test_last_words(api, ns, command, fields, said):
    """The termination message comes from a file, or from the log of a failed container."""
    phase, _, found = run(api, ns, command, container={"terminationMessagePolicy": "FallbackToLogsOnError", **fields})
    assert phase == ("Failed" if "exit 1" in command else "Succeeded")
    assert container(found)["state"]["terminated"].get("message") == said


def test_restart_policies(api, ns):
    """[sig-node] Container Runtime blackbox test when starting a container that exits should run with the expected
    status"""
    again, volume = (
        "test -e /v/f && {}; touch /v/f; exit {}",
        {"volumes": [{"name": "v", "emptyDir": {}}], "container": {"volumeMounts": [{"name": "v", "mountPath": "/v"}]}},
    )
    place(
        api,
        ns,
        pod("always", again.format("exec sleep infinity", 0), restartPolicy="Always", **volume),
        pod("failure", again.format("exit 0", 1), restartPolicy="OnFailure", **volume),
        pod("never", again.format("exit 0", 1), restartPolicy="Never", **volume),
    )
    api.wait(lambda: container(look(api, ns, "always")).get("restartCount") == 1, 60, "restarted")
    for name, phase, restarts, state in (
        ("always", "Running", 1, "running"),
        ("failure", "Succeeded", 1, "terminated"),
        ("never", "Failed", 0, "terminated"),
    ):
        status = container(reach(api, ns, name, phase))
        assert (status["restartCount"], [*status["state"]], status["ready"]) == (restarts, [state], name == "always"), (
            name,
            status,
        )


def test_ephemeral_container(api, ns):
    """[sig-node] Ephemeral Containers will start an ephemeral container in an existing pod"""
    place(api, ns, pod("one", "sleep infinity"))
    ready(api, ns, "one")
    debug(api, ns, "PATCH", "debug")
    assert shell(api, ns, "one", "echo here", container="debug") == "here"


def debug(api, ns, method, *names):
    """Give the pod these ephemeral containers, and wait until all run."""
    path = f"/api/v1/namespaces/{ns}/pods/one"
    wanted = [
        {"name": name, "image": BUSYBOX, "imagePullPolicy": "IfNotPresent", "command": ["sleep", "1000"]}
        for name in names
    ]
    if method == "PATCH":
        api.ok(
            "PATCH",
            f"{path}/ephemeralcontainers",
            {"spec": {"ephemeralContainers": wanted}},
            content="application/strategic-merge-patch+json",
        )
    else:
        read = api.ok("GET", path)
        read["spec"]["ephemeralContainers"] += wanted[len(read["spec"]["ephemeralContainers"]) :]
        api.ok("PUT", f"{path}/ephemeralcontainers", read)
    api.wait(
        lambda: all(
            "running" in container(look(api, ns, "one"), name, "ephemeralContainerStatuses")["state"] for name in names
        ),
        60,
        names,
    )
    assert [one["name"] for one in look(api, ns, "one")["spec"]["ephemeralContainers"]] == [*names]


def test_ephemeral_containers_updated(api, ns):
    """[sig-node] Ephemeral Containers should update the ephemeral containers in an existing pod"""
    place(api, ns, pod("one", "sleep infinity"))
    ready(api, ns, "one")
    debug(api, ns, "PATCH", "first")
    debug(api, ns, "PUT", "first", "second")


def starting(*commands):
    """Init containers i0, i1, …"""
    return [
        {"name": f"i{n}", "image": BUSYBOX, "imagePullPolicy": "IfNotPresent", "command": ["sh", "-c", command]}
        for n, command in enumerate(commands)
    ]


def conditions(found):
    return {one["type"]: one for one in found["status"]["conditions"]}


@named(
    "policy, phase",
    {
        "[sig-node] InitContainer should invoke init containers on a RestartAlways pod": ("Always", "Running"),
        "[sig-node] InitContainer should invoke init containers on a RestartNever pod": ("Never", "Succeeded"),
    },
)
def test_init_containers(api, ns, policy, phase):
    """Init containers run to their end one after another, and then the other containers start."""
    place(
        api,
        ns,
        pod(
            "one",
            "true" if policy == "Never" else "sleep infinity",
            restartPolicy=policy,
            initContainers=starting("true", "true"),
        ),
    )
    found = reach(api, ns, "one", phase)
    ends = [container(found, one, "initContainerStatuses")["state"]["terminated"] for one in ("i0", "i1")]
    assert [end["exitCode"] for end in ends] == [0, 0]
    assert ends[0]["finishedAt"] <= ends[1]["startedAt"]
    assert conditions(found)["Initialized"]["status"] == "True"
    own = container(found)
    assert (
        own["restartCount"] == 0 and own["state"]["running"]
        if policy == "Always"
        else own["state"]["terminated"]["exitCode"] == 0
    )


@named(
    "policy",
    {
        "[sig-node] InitContainer should not start app containers and fail the pod if init containers fail "
        "on a RestartNever pod": "Never",
        "[sig-node] InitContainer should not start app containers if init containers fail on a "
        "RestartAlways pod": "Always",
    },
)
def test_init_container_fails(api, ns, policy):
    """No other container starts when an init container fails; the pod fails, or tries again."""
    place(api, ns, pod("one", "sleep infinity", restartPolicy=policy, initContainers=starting("exit 3", "true")))
    if policy == "Never":
        found = reach(api, ns, "one", "Failed")
        assert container(found, "i0", "initContainerStatuses")["state"]["terminated"]["exitCode"] == 3
    else:
        api.wait(
            lambda: container(look(api, ns, "one"), "i0", "initContainerStatuses")["restartCount"] >= 2,
            90,
            "tried again",
        )
        found = look(api, ns, "one")
        assert found["status"]["phase"] == "Pending"
    for status in container(found, "i1", "initContainerStatuses"), container(found):
        assert status["state"]["waiting"]["reason"] == "PodInitializing", status
        assert status["restartCount"] == 0, status
    assert (conditions(found)["Initialized"]["status"], conditions(found)["Initialized"]["reason"]) == (
        "False",
        "ContainersNotInitialized",
    )


def test_output(api, ns):
    """[sig-node] Kubelet when scheduling a busybox command in a pod should print the output to logs"""
    phase, log, _ = run(api, ns, "echo out; echo err >&2", image=BUSYBOX)
    assert (phase, sorted(log.splitlines())) == ("Succeeded", ["err", "out"])


def test_failing_pod_deleted(api, ns):
    """[sig-node] Kubelet when scheduling a busybox command that always fails in a pod should be possible to delete"""
    place(api, ns, pod("one", "false", image=BUSYBOX))
    api.wait(lambda: container(look(api, ns, "one"))["lastState"]["terminated"], 60, "failed")
    api.ok("DELETE", f"/api/v1/namespaces/{ns}/pods/one")
    api.wait(lambda: gone(api, f"/api/v1/namespaces/{ns}/pods/one"), 60, "deleted")


def test_failed_pod_has_reason(api, ns):
    """[sig-node] Kubelet when scheduling a busybox command that always fails in a pod should have an terminated
    reason"""
    phase, _, found = run(api, ns, "false", image=BUSYBOX)
    (status,) = found["status"]["containerStatuses"]
    assert (phase, status["state"]["terminated"]["reason"], status["state"]["terminated"]["exitCode"]) == (
        "Failed",
        "Error",
        1,
    )


@named(
    "fields, log_part",
    {
        "[sig-node] Kubelet when scheduling a read only busybox container should not write to root filesystem": (
            {"readOnlyRootFilesystem": True},
            "Read-only file system",
        ),
        "[sig-node] Security Context When creating a pod with readOnlyRootFilesystem should run the "
        "container with writable rootfs when readOnlyRootFilesystem=false": (
            {"readOnlyRootFilesystem": False},
            "written",
        ),
    },
)
def test_root_filesystem(api, ns, fields, log_part):
    """The root file system can be written to, unless it is read-only."""
    phase, log, _ = run(
        api, ns, "echo written > /file; cat /file", image=BUSYBOX, container={"securityContext": fields}
    )
    assert log_part in log, (phase, log)
    assert (phase == "Succeeded") is (log_part == "written"), (phase, log)


def test_host_aliases(api, ns):
    """[sig-node] Kubelet when scheduling an agnhost Pod with hostAliases should write entries to /etc/hosts"""
    _, log, _ = run(
        api,
        ns,
        "cat /etc/hosts",
        hostAliases=[{"ip": "123.45.67.89", "hostnames": ["foo", "bar"]}, {"ip": "123.45.67.90", "hostnames": ["baz"]}],
    )
    lines = [line.split() for line in log.splitlines()]
    assert ["123.45.67.89", "foo", "bar"] in lines, log
    assert ["123.45.67.90", "baz"] in lines, log


def test_hosts_file(api, ns):
    """[sig-node] KubeletManagedEtcHosts should test kubelet managed /etc/hosts file

    Such a file names the pod, and begins with the line that Kubernetes documents.
    """
    other = {
        "name": "other",
        "image": BUSYBOX,
        "imagePullPolicy": "IfNotPresent",
        "command": ["sleep", "1000"],
        "volumeMounts": [{"name": "hosts", "mountPath": "/etc/hosts"}],
    }
    place(
        api,
        ns,
        pod(
            "one",
            "sleep infinity",
            containers=[other],
            volumes=[{"name": "hosts", "hostPath": {"path": "/etc/hosts", "type": "File"}}],
        ),
        pod("two", "sleep infinity", hostNetwork=True),
    )
    address = ready(api, ns, "one")["status"]["podIP"]
    ready(api, ns, "two")
    own, host, two = (
        shell(api, ns, name, "cat /etc/hosts", container=one)
        for name, one in (("one", "c"), ("one", "other"), ("two", "c"))
    )
    assert [address, "one"] in [line.split() for line in own.splitlines()], own
    first = "# Kubernetes-managed hosts file."
    assert (first in own, first in host, first in two) == (True, False, False), (own, host, two)


@named(
    "whole, own, printed",
    {
        "[sig-node] Security Context When creating a container with runAsUser should run the container "
        "with uid 65534": (
            {},
            {"runAsUser": 65534},
            "65534",
        ),
        "[sig-node] Security Context should support container.SecurityContext.RunAsUser And "
        "container.SecurityContext.RunAsGroup": (
            {},
            {"runAsUser": 1001, "runAsGroup": 2002},
            "1001 2002",
        ),
        "[sig-node] Security Context should support pod.Spec.SecurityContext.RunAsUser And "
        "pod.Spec.SecurityContext.RunAsGroup": (
            {"runAsUser": 1001, "runAsGroup": 2002},
            {},
            "1001 2002",
        ),
    },
)
def test_users(api, ns, whole, own, printed):
    """The user and the group of a container."""
    phase, log, _ = run(api, ns, "id -u; id -g", securityContext=whole, container={"securityContext": own})
    assert phase == "Succeeded", log
    assert log.split()[: len(printed.split())] == printed.split(), log


def test_unprivileged(api, ns):
    """[sig-node] Security Context When creating a pod with privileged should run the container as unprivileged when
    false"""
    phase, log, _ = run(
        api, ns, "ip link add dummy0 type dummy 2>&1 || true", container={"securityContext": {"privileged": False}}
    )
    assert phase == "Succeeded", log
    assert "not permitted" in log, log


def test_no_escalation(api, ns):
    """[sig-node] Security Context when creating containers with AllowPrivilegeEscalation should not allow privilege
    escalation when false

    A setuid program of root prints its user, which is root only if escalation is allowed.
    """
    mount = [{"name": "v", "mountPath": "/v"}]
    prepare = {
        "name": "i",
        "image": IMAGE,
        "imagePullPolicy": "IfNotPresent",
        "command": ["sh", "-c", "cp /usr/bin/id /v && chmod 4755 /v/id"],
        "volumeMounts": mount,
    }
    for allowed, printed in (False, "1000"), (True, "0"):
        phase, log, _ = run(
            api,
            ns,
            ["/v/id", "-u"],
            name=f"one-{allowed}".lower(),
            initContainers=[prepare],
            volumes=[{"name": "v", "emptyDir": {}}],
            container={
                "volumeMounts": mount,
                "securityContext": {"runAsUser": 1000, "allowPrivilegeEscalation": allowed},
            },
        )
        assert (phase, log) == ("Succeeded", printed), allowed


def test_sysctls(api, ns):
    """[sig-node] Sysctls should support sysctls"""
    phase, log, _ = run(
        api,
        ns,
        "cat /proc/sys/kernel/shm_rmid_forced",
        securityContext={"sysctls": [{"name": "kernel.shm_rmid_forced", "value": "1"}]},
    )
    assert (phase, log) == ("Succeeded", "1")


def test_invalid_sysctls(api, ns):
    """[sig-node] Sysctls should reject invalid sysctls"""
    wrong = [{"name": name, "value": "1"} for name in ("foo-", "kernel.shmmax", "bar..")]
    status, answer = api.request(
        "POST", f"/api/v1/namespaces/{ns}/pods", pod("one", securityContext={"sysctls": wrong})
    )
    assert status == 422, answer
    assert all(name in answer["message"] for name in ("foo-", "bar..")), answer["message"]
    assert "kernel.shmmax" not in answer["message"], answer["message"]
