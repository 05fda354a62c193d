"""What a container can see from inside, and containerd's answers.

The sources are the OCI runtime specification (default file systems and devices, namespaces, process, user), the OCI
image specification (conversion of the configuration) and Kubernetes' pod API. Each scene is one pod. Each observation
is a shell script for its container ``main``, with the expected output. White space does not count.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from tests.containers.setups import CONFIGURED, container, pod

END: Final = "@@ end"
#: ``can`` prints whether a command succeeds, ``mounted`` the type and the access of a mount, ``field`` a line of the
#: process' status, and ``own`` whether a namespace is not the host's.
_FUNCTIONS: Final = """
can() { if ("$@") >/dev/null 2>&1; then echo yes; else echo no; fi; }
mounted() { awk -v at="$1" '$2 == at { found = $3 " " substr($4, 1, 2) } END { print found }' /proc/mounts; }
field() { sed -n "s/^$1://p" /proc/self/status; }
own() { case " $HOSTS " in *" $(readlink /proc/self/ns/$1) "*) echo no;; *) echo yes;; esac; }
await() { for _ in $(seq 600); do [ -e "$1" ] && return; sleep 0.1; done; }
"""
_HOSTS: Final = " ".join(os.readlink(f"/proc/self/ns/{name}") for name in ("pid", "ipc", "net", "uts", "mnt"))


@dataclass(frozen=True)
class Scene:
    """A pod, and the script and expected output of each observation by its name."""

    name: str
    observations: Mapping[str, tuple[str, str]]
    main: Mapping[str, Any] = field(default_factory=dict)
    spec: Mapping[str, Any] = field(default_factory=dict)
    others: Sequence[Mapping[str, Any]] = ()
    #: Whether CI runs the scene.
    quick: bool = False

    def pod(self) -> dict[str, Any]:
        steps = [f"echo '@@ {name}'; ({script}\n) 2>&1; echo" for name, (script, _) in self.observations.items()]
        script = "\n".join([_FUNCTIONS, *steps, f"echo '{END}'"]).replace("$", "$$")  # Kubernetes expands variables
        main = container(script, **self.main)
        main["env"] = [{"name": "HOSTS", "value": _HOSTS}, *main.get("env", [])]
        return pod(self.name, main, *self.others, **self.spec)

    def expected(self) -> dict[str, str]:
        return {f"{self.name}/{name}": answer for name, (_, answer) in self.observations.items()}

    def answers(self, log: str) -> dict[str, str]:
        parts = (part.partition("\n") for part in log.partition(END)[0].split("@@ ")[1:])
        return {f"{self.name}/{name.strip()}": " ".join(text.split()) for name, _, text in parts}


_USUAL_CAPABILITIES: Final = "00000000a80425fb"
_NO_CAPABILITIES: Final = "0000000000000000"
_SHARED: Final = {"volumeMounts": [{"name": "shared", "mountPath": "/shared"}]}
_SHARED_VOLUME: Final = {"volumes": [{"name": "shared", "emptyDir": {}}]}
#: A container that writes down its namespaces and leaves shared memory, and then idles.
_NEIGHBOUR: Final = container(
    "for name in ipc pid net; do readlink /proc/self/ns/$name >/shared/$name; done; "
    "echo neighbour >/dev/shm/left; touch /shared/ready; exec tail -f /dev/null",
    "neighbour",
    **_SHARED,
)
_LATE: Final = "until [ -e /tmp/go ]; do sleep 0.1; done; sleep 1; umask >/tmp/new; mv /tmp/new /tmp/late"


def _same(namespace: str) -> str:
    return f'await /shared/ready; can [ "$(readlink /proc/self/ns/{namespace})" = "$(cat /shared/{namespace})" ]'


_PROCESSES: Final = {
    "first process": ("echo $$ $PPID", "1 0"),
    "session and group": ("cut -d' ' -f5,6 /proc/1/stat", "1 1"),
    "namespaces": ("for name in pid ipc net uts mnt; do own $name; done", "yes yes yes yes yes"),
    "other processes": ("cat /proc/[0-9]*/comm 2>/dev/null | grep -cvx 'sh\\|cat\\|grep\\|busybox\\|exe'", "0"),
    "orphans": ("sh -c 'sleep 60 & echo $! >/tmp/orphan'; cut -d' ' -f4 /proc/$(cat /tmp/orphan)/stat", "1"),
    "signals to process 1": ("kill -TERM 1; kill -KILL 1; echo alive", "alive"),
    "blocked signals": ("field SigBlk", _NO_CAPABILITIES),
    "broken pipe": ("sh -c 'kill -PIPE $$'; echo $?", "141"),
    "descriptors": ("ls /proc/self/fd", "0 1 2 3"),
    "standard streams": (
        "readlink /proc/1/fd/0; can [ -p /proc/1/fd/1 ]; can [ -p /proc/1/fd/2 ]",
        "/dev/null yes yes",
    ),
    "separate error stream": ("can [ /proc/1/fd/1 -ef /proc/1/fd/2 ]", "no"),
    "log by name": ("echo one >/proc/1/fd/1; echo two >/dev/stdout", "one two"),
    "umask": ("umask", "0022"),
    "priority": ("cut -d' ' -f19 /proc/1/stat", str(os.getpriority(os.PRIO_PROCESS, 0))),
    "oom score": ("cat /proc/self/oom_score_adj", "1000"),
    "open files": ("can [ $(ulimit -n) -gt 1024 ]", "yes"),
}
_USERS: Final = {
    "user": ("id -u; id -G; echo $HOME; pwd", "0 0 /admin /"),
    "capabilities": ("field CapEff; field CapBnd", f"{_USUAL_CAPABILITIES} {_USUAL_CAPABILITIES}"),
    "inherited capabilities": ("field CapInh; field CapAmb", f"{_NO_CAPABILITIES} {_NO_CAPABILITIES}"),
    "new privileges": ("field NoNewPrivs", "0"),
    "seccomp": ("field Seccomp", "0"),
    "owners": ("touch /tmp/file; chown 1234:2345 /tmp/file; stat -c %u:%g /tmp/file", "1234:2345"),
    "switching users": ("su worker -c 'id -u'", "1234"),
    "user namespace": ("cat /proc/self/uid_map", "0 0 4294967295"),
    "mounting": ("can mount -t tmpfs none /tmp", "no"),
    "changing the host name": ("can hostname other", "no"),
    "creating devices": ("can mknod /tmp/device c 1 11", "yes"),
    "using created devices": ("mknod /disk b 7 0 2>/dev/null; can sh -c ': </disk'", "no"),
}
_FILES: Final = {
    "root": ("stat -c '%a %u' /; can touch /new; mounted /", "755 0 yes overlay rw"),
    "renaming a directory of the image": ("mv /data /moved; cat /moved/of-image", "kept"),
    "proc": ("mounted /proc; mounted /proc/sys", "proc rw proc ro"),
    "masked paths": ("cat /proc/keys /proc/timer_list 2>/dev/null | wc -c; ls /sys/firmware 2>/dev/null", "0"),
    "sys": ("mounted /sys", "sysfs ro"),
    "control groups": ("awk '$3 ~ /^cgroup/ { print substr($4, 1, 2) }' /proc/mounts | sort -u", "ro"),
    "dev": ("mounted /dev; mounted /dev/pts; mounted /dev/mqueue", "tmpfs rw devpts rw mqueue rw"),
    "devices": (
        "[ -e /proc/kcore ] && rm /dev/core; ls /dev",
        "fd full mqueue null ptmx pts random shm stderr stdin stdout termination-log tty urandom zero",
    ),
    "device numbers": ("stat -Lc %t:%T /dev/null /dev/zero /dev/full /dev/tty /dev/ptmx", "1:3 1:5 1:7 5:0 5:2"),
    "terminals": ("ls /dev/pts; exec 3<>/dev/ptmx; ls /dev/pts", "ptmx 0 ptmx"),
    "group of terminals": ("exec 3<>/dev/ptmx; stat -c '%a %g' /dev/pts/[0-9]*", "620 5"),
    "no terminal": ("can sh -c ': </dev/tty'", "no"),
    "shared memory": ("stat -c %a /dev/shm; df -k /dev/shm | awk 'END { print $2 }'", "1777 65536"),
    "programs in shared memory": ("cp /bin/busybox /dev/shm/true; can /dev/shm/true", "no"),
    "token": ("cd /var/run/secrets/kubernetes.io/serviceaccount; cat namespace; echo; can touch new", "default no"),
}
_NETWORK: Final = {
    "host name": ("hostname; echo $HOSTNAME; cat /etc/hostname", "plain plain plain"),
    "own name": ('can [ "$(hostname -i)" = "$POD_IP" ]', "yes"),
    "interfaces": ("ls /sys/class/net | grep -x 'eth.*\\|lo\\|pod.*'", "eth0 lo"),
    "address": ('ip -o -4 address show eth0 | grep -c " $POD_IP/"', "1"),
    "hardware address": ("cat /sys/class/net/eth0/addr_len", "6"),
    "low port": ("echo served >/tmp/index.html; httpd -p 80 -h /tmp; wget -qO- http://127.0.0.1/", "served"),
    "search domains": ("awk '/^search/ { print $2 }' /etc/resolv.conf", "default.svc.cluster.local"),
    "variables": ("env | grep -c ^QD_CONTAINER_ID=", "0"),
}

SCENES: Final = (
    Scene("plain", {**_PROCESSES, **_USERS, **_FILES, **_NETWORK}, quick=True),
    Scene(
        "image-settings",
        {
            "user": ("id -u; id -g; echo $HOME", "1234 2345 /worker"),
            "groups": ("field Groups", "2345 3456"),
            "capabilities": ("field CapEff; field CapBnd", f"{_NO_CAPABILITIES} {_USUAL_CAPABILITIES}"),
            "working directory": ("pwd; stat -c %a .", "/made/at/start 755"),
            "environment": ("echo $FROM $REPLACED", "image pod"),
            "files of root": ("stat -c %u /etc/passwd; can touch /etc/new", "0 no"),
            "umask": ("umask", "0022"),
            "token": ("cat /var/run/secrets/kubernetes.io/serviceaccount/namespace", "default"),
            "names": ("can cat /etc/hosts /etc/resolv.conf", "yes"),
            "log by name": ("echo one >/dev/stderr", "one"),
            "terminals": ("can sh -c ': <>/dev/ptmx'", "yes"),
        },
        main={"image": CONFIGURED, "env": [{"name": "REPLACED", "value": "pod"}]},
        quick=True,
    ),
    Scene(
        "restricted",
        {
            "root": ("can touch /new", "no"),
            "volume of the image": ("cat /data/of-image; can touch /data/new", "kept yes"),
            "shared memory": ("can touch /dev/shm/new", "yes"),
            "capabilities": ("field CapEff; field CapBnd", "0000000000000001 0000000000000001"),
            "new privileges": ("field NoNewPrivs", "1"),
            "seccomp profile": ("can unshare -U true", "no"),
        },
        main={
            "image": CONFIGURED,
            "securityContext": {
                "runAsUser": 0,
                "readOnlyRootFilesystem": True,
                "allowPrivilegeEscalation": False,
                "capabilities": {"drop": ["ALL"], "add": ["CHOWN"]},
                "seccompProfile": {"type": "RuntimeDefault"},
            },
        },
        quick=True,
    ),
    Scene(
        "two-containers",
        {
            "same IPC and network": (f"{_same('ipc')}; {_same('net')}", "yes yes"),
            "same processes": (f"{_same('pid')}; pidof tail", "no"),
            "shared memory": ("cat /dev/shm/left /dev/shm/of-init", "neighbour init"),
            "IPC of the init container": ('can [ "$(readlink /proc/self/ns/ipc)" = "$(cat /shared/first)" ]', "yes"),
            "sysctls": ("cat /proc/sys/kernel/shm_rmid_forced /proc/sys/net/ipv4/tcp_syncookies", "1 0"),
            "file of another user": ("cat /shared/private", "init"),
            "fsGroup": ("stat -c '%a %g' /shared; id -G", "2777 2000 1001 2000"),
        },
        main={**_SHARED, "securityContext": {"runAsUser": 1001, "runAsGroup": 1001}},
        others=[_NEIGHBOUR],
        spec={
            **_SHARED_VOLUME,
            "securityContext": {
                "fsGroup": 2000,
                "sysctls": [
                    {"name": "kernel.shm_rmid_forced", "value": "1"},
                    {"name": "net.ipv4.tcp_syncookies", "value": "0"},
                ],
            },
            "initContainers": [
                container(
                    "echo init >/dev/shm/of-init; readlink /proc/self/ns/ipc >/shared/first; "
                    "umask 007; echo init >/shared/private",
                    "first",
                    securityContext={"runAsUser": 1000, "runAsGroup": 1000},
                    **_SHARED,
                )
            ],
        },
        quick=True,
    ),
    Scene(
        "shared-processes",
        {
            "same processes": (f"{_same('pid')}; own pid", "yes yes"),
            "first process": ("can [ $$ = 1 ]; can [ -e /proc/1/root/usr ]", "no no"),
            "files of a neighbour": (
                "until pidof tail >/dev/null; do sleep 0.1; done; cd -P /proc/$(pidof tail) && ls root/data",
                "of-image",
            ),
            "orphans are reaped": (
                "sh -c 'sleep 0.1 & echo $! >/tmp/orphan'; while [ -e /proc/$(cat /tmp/orphan) ]; do sleep 0.1; done",
                "",
            ),
            "signal to a neighbour": ("can killall tail", "yes"),
        },
        main=_SHARED,
        others=[_NEIGHBOUR],
        spec={**_SHARED_VOLUME, "shareProcessNamespace": True},
        quick=True,
    ),
    Scene(
        "host-namespaces",
        {
            "namespaces": ("for name in pid ipc net uts; do own $name; done", "no no no no"),
            "processes": (f"can [ -e /proc/{os.getpid()} ]", "yes"),
            "shared memory": ("stat -c %d /dev/shm", str(os.stat("/dev/shm").st_dev)),
            "sys": ("mounted /sys; mounted /proc/sys", "sysfs ro proc ro"),
        },
        spec={"hostPID": True, "hostIPC": True, "hostNetwork": True},
        quick=True,
    ),
    Scene(
        "host-network",
        {
            "namespaces": ("for name in pid ipc net; do own $name; done", "yes yes no"),
            "same IPC and processes": (f"{_same('ipc')}; {_same('pid')}", "yes yes"),
            "shared memory": ("cat /dev/shm/left", "neighbour"),
        },
        main=_SHARED,
        others=[_NEIGHBOUR],
        spec={**_SHARED_VOLUME, "hostNetwork": True, "shareProcessNamespace": True},
    ),
    Scene(
        "terminal",
        {
            "name": ("tty; echo $TERM", "/dev/pts/0 xterm"),
            "controlling terminal": ("can sh -c ': </dev/tty'", "yes"),
            "console": ("can [ /dev/console -ef /dev/pts/0 ]", "yes"),
            "owner": ("stat -c %u /dev/pts/0", "1234"),
        },
        main={"image": CONFIGURED, "tty": True, "stdin": True},
        quick=True,
    ),
    Scene(
        "privileged",
        {
            "mounting": ("can mount -t tmpfs none /tmp", "yes"),
            "devices of the host": ("can [ -c /dev/net/tun ]", "yes"),
            "proc": ("mounted /proc; mounted /proc/sys", "proc rw"),
            "first process": ("echo $$", "1"),
        },
        main={"securityContext": {"privileged": True}},
    ),
    Scene(
        "limits",
        {
            "CPU limit": (
                "cd /sys/fs/cgroup; cat cpu.max cpu/cpu.cfs_quota_us 2>/dev/null | cut -d' ' -f1",
                "50000",
            ),
            "memory limit": ("cd /sys/fs/cgroup; cat memory.max memory/memory.limit_in_bytes 2>/dev/null", "67108864"),
            "priority": _PROCESSES["priority"],
        },
        main={"resources": {"limits": {"cpu": "500m", "memory": "64Mi"}, "requests": {"cpu": "10m"}}},
    ),
    Scene(
        "volumes",
        {
            "emptyDir": ("stat -c '%a %u' /empty; can touch /empty/new", "777 0 yes"),
            "read-only": ("can touch /closed/new", "no"),
            "subPath": ("touch /part/new; ls /empty/inner", "new"),
            "memory": ("mounted /memory | grep -c tmpfs", "1"),
            "files of objects": (
                "cat /fields/deep/name; echo; stat -Lc %a /fields/deep /fields/deep/name",
                "volumes 755 644",
            ),
            "host aliases": ("grep -c alias.example /etc/hosts", "1"),
            "names": ("hostname; hostname -f", "db db.group.default.svc.cluster.local"),
        },
        main={
            "volumeMounts": [
                {"name": "empty", "mountPath": "/empty"},
                {"name": "empty", "mountPath": "/closed", "readOnly": True},
                {"name": "empty", "mountPath": "/part", "subPath": "inner"},
                {"name": "memory", "mountPath": "/memory"},
                {"name": "fields", "mountPath": "/fields"},
            ]
        },
        spec={
            "hostname": "db",
            "subdomain": "group",
            "hostAliases": [{"ip": "192.0.2.1", "hostnames": ["alias.example"]}],
            "volumes": [
                {"name": "empty", "emptyDir": {}},
                {"name": "memory", "emptyDir": {"medium": "Memory"}},
                {
                    "name": "fields",
                    "downwardAPI": {"items": [{"path": "deep/name", "fieldRef": {"fieldPath": "metadata.name"}}]},
                },
            ],
        },
    ),
    Scene(
        "hooks",
        {
            "background of postStart": ("await /tmp/hooked; touch /tmp/go; await /tmp/late; cat /tmp/late", "0022"),
            "probe": ("await /tmp/probed; can [ $(cat /tmp/probed) = $(readlink /proc/1/ns/pid) ]", "yes"),
        },
        main={
            "lifecycle": {
                "postStart": {"exec": {"command": ["sh", "-c", f"({_LATE}) >/dev/null 2>&1 & touch /tmp/hooked"]}}
            },
            "readinessProbe": {
                "exec": {"command": ["sh", "-c", "readlink /proc/self/ns/pid >/tmp/pid; mv /tmp/pid /tmp/probed"]},
                "periodSeconds": 1,
                "timeoutSeconds": 60,
            },
        },
        quick=True,
    ),
)
