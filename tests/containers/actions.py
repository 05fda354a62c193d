"""Observations that need a client, too: commands, terminals, signals, exit codes and restarts of the agent.

Each action creates its own pods, and returns its answers by their names. ``ACTIONS`` has containerd's answers.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from tests.containers.setups import CONFIGURED, ObservedCluster, container, pod

_IDLE: Final = "echo started; exec tail -f /dev/null"
_AWAIT: Final = "until [ -e {} ]; do sleep 0.1; done"


def _in(cluster: ObservedCluster, name: str, script: str) -> str:
    done = cluster.run("exec", name, "--", "sh", "-c", script)
    return " ".join((done.stdout + done.stderr).split())


def _in_terminal(cluster: ObservedCluster, name: str, script: str) -> str:
    ours, theirs = os.openpty()
    command = [*cluster.kubectl, "exec", "-it", name, "--", "sh", "-c", script]
    printed = b""
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs), open(ours, "rb", 0) as terminal:
        os.close(theirs)
        with suppress(OSError):  # kubectl has closed the terminal
            while data := terminal.read(4096):
                printed += data
    return " ".join(printed.decode().split())


def commands(cluster: ObservedCluster) -> dict[str, str]:
    cluster.create(pod("entered", container(_IDLE, image=CONFIGURED)))
    cluster.status("entered", "running")
    same = "for n in pid ipc net mnt uts; do [ /proc/1/ns/$n -ef /proc/self/ns/$n ] || echo $n; done"
    streams = cluster.run("exec", "-i", "entered", "--", "sh", "-c", "cat; echo error >/dev/stderr; exit 7", typed="in")
    background = f"({_AWAIT.format('/dev/shm/go')}; touch /dev/shm/late) >/dev/null 2>&1 &"
    _in(cluster, "entered", background)
    survived = _AWAIT.format("/dev/shm/late")
    return {
        "surroundings": _in(cluster, "entered", f"{same}; id -u; pwd; umask; echo $FROM $PPID; ls /proc/self/fd"),
        "streams": f"{streams.stdout} {'error' in streams.stderr.splitlines()} {streams.returncode}",
        "killed": str(cluster.run("exec", "entered", "--", "sh", "-c", "kill -9 $$").returncode),
        "terminal": _in_terminal(cluster, "entered", "tty; stat -Lc %u /dev/stdin; echo controlling >/dev/tty"),
        "background": _in(cluster, "entered", f"touch /dev/shm/go; timeout 60 sh -c '{survived}'; echo $?"),
    }


def stopping(cluster: ObservedCluster) -> dict[str, str]:
    """The image's stop signal is number 37. The child reports whether it has received the signal, too."""
    go = "/dev/shm/go"
    script = (
        f"trap 'touch {go}' 37; (trap 'echo child-signalled' 37; echo started; {_AWAIT.format(go)}; echo drained) & "
        f"child=$!; wait $child; wait $child; cat /dev/shm/hook; echo over; {_AWAIT.format('/never')}"
    )
    hook = {"preStop": {"exec": {"command": ["sh", "-c", "echo hook >/dev/shm/hook"]}}}
    main = container(script.replace("$", "$$"), image=CONFIGURED, lifecycle=hook)
    cluster.create(pod("stopped", main, terminationGracePeriodSeconds=600))
    cluster.log("stopped", "started")
    cluster.ok("delete", "pod", "stopped", "--wait=false")
    said = " ".join(cluster.log("stopped", "over").split())
    cluster.ok("delete", "pod", "stopped", "--wait=false", "--grace-period=1")
    return {"order": said}


def exit_codes(cluster: ObservedCluster) -> dict[str, str]:
    ends = {
        "failed": container("echo why >/dev/termination-log; exit 3"),
        "logged": container("echo last line; exit 1", terminationMessagePolicy="FallbackToLogsOnError"),
        "missing": container("", command=["absent"]),
        "forbidden": container("", command=["/etc"]),
        "hungry": container("exec tail /dev/zero", resources={"limits": {"memory": "32Mi"}}),
    }
    late = pod("late", container(_IDLE), activeDeadlineSeconds=10, terminationGracePeriodSeconds=1)
    cluster.create(late, *(pod(name, one) for name, one in ends.items()))
    found = {name: cluster.status(name, "terminated") for name in (*ends, "late")}
    answers = {name: f"{one['exitCode']} {one['reason']}" for name, one in found.items()}
    return {**answers, "messages": " ".join(found[name]["message"].strip() for name in ("failed", "logged"))}


def restart(cluster: ObservedCluster) -> dict[str, str]:
    script = (
        "[ -e /dev/shm/before ] || { touch /dev/shm/before /written; env -i setsid sleep 600 & exit 1; }; "
        "ls /written 2>/dev/null; pidof sleep; echo again; exec tail -f /dev/null"
    )
    cluster.create(pod("restarted", container(script), restartPolicy="Always"))
    return {"keeps only shared memory": " ".join(cluster.log("restarted", "again").split())}


def debugging(cluster: ObservedCluster) -> dict[str, str]:
    cluster.create(pod("debugged", container(_IDLE)))
    cluster.log("debugged", "started")
    cluster.status("debugged", "running")
    script, debugged = "cat /proc/1/comm; echo seen", cluster.get("debugged")
    debugged["spec"]["ephemeralContainers"] = [
        container(script, "with-target", targetContainerName="main"),
        container(script, "without-target"),
    ]
    del debugged["metadata"]["resourceVersion"]
    path = "/api/v1/namespaces/default/pods/debugged/ephemeralcontainers"
    cluster.ok("replace", "--raw", path, "-f", "-", typed=json.dumps(debugged))
    return {name: cluster.log("debugged", "seen", name).split()[0] for name in ("with-target", "without-target")}


def adoption(cluster: ObservedCluster) -> dict[str, str]:
    """The next agent restarts one container of a pod, which must find the other's namespaces."""
    script = (
        "cat /dev/shm/left 2>/dev/null && pidof tail | wc -w && [ /proc/self/ns/ipc -ef /proc/$(pidof tail)/ns/ipc ] "
        f"&& echo again; echo kept >/dev/shm/left; echo started; {_AWAIT.format('/tmp/end')}; exit 5"
    )
    pair = container(script.replace("$", "$$")), container(_IDLE, "neighbour")
    cluster.create(pod("adopted", *pair, restartPolicy="Always", shareProcessNamespace=True))
    cluster.log("adopted", "started")
    cluster.log("adopted", "started", "neighbour")
    cluster.local("kill", "node-1")
    cluster.local("start", "node-1")
    cluster.log("adopted", "started")
    cluster.run("exec", "adopted", "-c", "main", "--", "touch", "/tmp/end")
    return {
        "exit code": str(cluster.status("adopted", "terminated", key="lastState")["exitCode"]),
        "namespaces": " ".join(cluster.log("adopted", "again").split()[:3]),
    }


ACTIONS: Final[Mapping[Callable[[ObservedCluster], dict[str, str]], Mapping[str, str]]] = {
    commands: {
        "surroundings": "1234 /made/at/start 0022 image 0 0 1 2 3",
        "streams": "in True 7",
        "killed": "137",
        "terminal": "/dev/pts/0 1234 controlling",
        "background": "0",
    },
    stopping: {"order": "started drained hook over"},
    exit_codes: {
        "failed": "3 Error",
        "logged": "1 Error",
        "missing": "128 StartError",
        "forbidden": "128 StartError",
        "hungry": "137 OOMKilled",
        "late": "137 Error",
        "messages": "why last line",
    },
    restart: {"keeps only shared memory": "again"},
    debugging: {"with-target": "tail", "without-target": "sh"},
    adoption: {"exit code": "5", "namespaces": "kept 1 again"},
}
#: The actions that CI runs.
QUICK_ACTIONS: Final = (commands, stopping)
