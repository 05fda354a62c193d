"""Seccomp profiles answer each system call on the default runtime as they do on containerd."""

from __future__ import annotations

import ctypes
import errno
import json
import socket
import subprocess
from pathlib import Path

import pytest

from tests.containers.setups import SETUPS, container, pod, started

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.needs("cc", "gcc"),
    pytest.mark.needs("kubectl", "kubernetes-client"),
    pytest.mark.needs("newuidmap", "uidmap"),
]

#: The error numbers by container, ABI, call and first argument.
Answers = dict[tuple[str, str, str, str], str]

#: Recent releases of containerd differ from 1.6 in these calls. The default runtime follows the recent ones.
NOW_FORBIDDEN = {"io_uring_setup", "io_uring_enter", "io_uring_register"}
NOW_ALLOWED = {"name_to_handle_at", "process_vm_readv", "process_vm_writev"}
NUMBERS_OF_NEWER_CALLS = range(450, 467)
CAPABILITIES = (
    "BPF", "DAC_READ_SEARCH", "PERFMON", "SYSLOG", "SYS_ADMIN", "SYS_BOOT", "SYS_MODULE", "SYS_NICE", "SYS_PACCT",
    "SYS_PTRACE", "SYS_RAWIO", "SYS_TIME", "SYS_TTY_CONFIG",
)  # fmt: skip
CONTEXTS = {
    "inherited": {},
    "user": {"runAsUser": 1234},
    "restricted": {"runAsUser": 1234, "allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    "unconfined": {"seccompProfile": {"type": "Unconfined"}},
    "privileged": {"privileged": True},
    **{
        name: {"seccompProfile": {"type": "Localhost", "localhostProfile": name}}
        for name in ("file-deny", "file-allow")
    },
    **{name.lower().replace("_", "-"): {"capabilities": {"add": [name]}} for name in CAPABILITIES},
}
REPORT = "/probe/calls; awk '/^(NoNewPrivs|Cap(Prm|Eff|Amb))/ { print \"status\", $1, 0, $2 }' /proc/self/status"


def call_name(abi: str, number: int) -> str:
    library = ctypes.CDLL("libseccomp.so.2")
    library.seccomp_syscall_resolve_num_arch.restype = ctypes.c_char_p
    name = library.seccomp_syscall_resolve_num_arch(library.seccomp_arch_resolve_name(abi.encode()), number)
    return (name or b"").decode()


def write_profiles(folder: Path) -> None:
    def deny(name: str, error: int, *conditions: tuple[int, str, int]) -> dict[str, object]:
        args = [{"index": at, "op": f"SCMP_CMP_{op}", "value": one, "valueTwo": one} for at, op, one in conditions]
        return {"names": [name], "action": "SCMP_ACT_ERRNO", "errnoRet": error, "args": args}

    denied = [
        {"names": ["mkdirat", "no_such_call"], "action": "SCMP_ACT_ERRNO"},
        {"names": ["read"], "action": "SCMP_ACT_ALLOW"},
        deny("socket", 13, (0, "EQ", 5), (0, "GE", 42)),
        deny("personality", 22, (0, "GT", 256), (1, "LE", 0)),
        deny("clone", 28, (0, "MASKED_EQ", 1 << 28)),
        deny("acct", 5, (0, "NE", 2**64 - 1)),
        deny("swapon", 5, (0, "LT", 0)),
    ]
    names = sorted({call_name("native", number) for number in range(440)} - {"", "mkdirat"})
    allowed = [{"names": names, "action": "SCMP_ACT_ALLOW"}]
    common = {"architectures": [f"SCMP_ARCH_{one}" for one in ("X86_64", "X86", "X32", "AARCH64")]}
    folder.mkdir()
    (folder / "file-deny").write_text(json.dumps({**common, "defaultAction": "SCMP_ACT_ALLOW", "syscalls": denied}))
    (folder / "file-allow").write_text(
        json.dumps({**common, "defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": 13, "syscalls": allowed})
    )


def observe(folder: Path, setup: str) -> Answers:
    (folder / "probe").mkdir()
    source = Path(__file__).with_name("system_calls.c")
    subprocess.run(["cc", "-static", "-o", folder / "probe/calls", source], check=True)
    mounted = {"volumeMounts": [{"name": "probe", "mountPath": "/probe"}]}
    spec = {
        "volumes": [{"name": "probe", "hostPath": {"path": str(folder / "probe")}}],
        "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}},
    }
    once = f"{REPORT}; echo end"
    staying = f"{once}; exec tail -f /dev/null"

    def saving(name: str) -> dict[str, object]:
        return {"exec": {"command": ["sh", "-c", f"({REPORT}) >/tmp/{name}.new; mv /tmp/{name}.new /tmp/{name}"]}}

    hooks = {"lifecycle": {"postStart": saving("hook")}, "startupProbe": {**saving("probe"), "timeoutSeconds": 60}}
    with started(folder, setup) as cluster:
        (pods,) = cluster.qd.root.glob("**/node-1/**/pods")
        write_profiles(pods.with_name("seccomp"))
        subprocess.run(["chown", "-R", f"--reference={pods}", pods.with_name("seccomp")], check=True)
        cluster.create(
            *(pod(name, container(staying, securityContext=one, **mounted), **spec) for name, one in CONTEXTS.items()),
            pod(
                "kinds",
                container(staying, **mounted, **hooks),
                initContainers=[container(once, "init", **mounted)],
                **spec,
            ),
        )
        outputs = {}
        for name in (*CONTEXTS, "kinds"):
            outputs[name] = cluster.log(name, "\nend")
        for name in ("inherited", "user", "restricted", "file-deny", "sys-admin"):
            outputs[f"{name}/exec"] = cluster.ok("exec", name, "--", "sh", "-c", REPORT)
        debugged = {**cluster.get("kinds"), "metadata": {"name": "kinds"}}
        debugged["spec"]["ephemeralContainers"] = [container(once, "ephemeral", **mounted)]
        path = "/api/v1/namespaces/default/pods/kinds/ephemeralcontainers"
        cluster.ok("replace", "--raw", path, "-f", "-", typed=json.dumps(debugged))
        for name in ("init", "ephemeral"):
            outputs[name] = cluster.log("kinds", "\nend", name)
        for name in ("hook", "probe"):
            script = f"until [ -e /tmp/{name} ]; do sleep 0.1; done; cat /tmp/{name}"
            outputs[name] = cluster.ok("exec", "kinds", "--", "sh", "-c", script)
    rows = ((name, *line.split()) for name, text in outputs.items() for line in text.splitlines() if line != "end")
    return {(name, abi, call, argument): answer for name, abi, call, argument, answer in rows}


@pytest.fixture(scope="module")
def containerd(tmp_path_factory: pytest.TempPathFactory) -> Answers:
    return observe(tmp_path_factory.mktemp("cri"), "cri")


def is_documented(name: str, abi: str, call: str, argument: str, answer: str) -> bool:
    """Return whether the manual explains an answer that is not containerd's."""
    if abi == "status":  # a user namespace also has the capabilities that the machine's root lacks
        return name.startswith("privileged") and call.startswith("Cap")
    if name.startswith(("file-", "unconfined", "privileged")):
        return False
    called = call_name(abi, int(call))
    if called in NOW_FORBIDDEN or (called == "socket" and int(argument) in (socket.AF_ALG, socket.AF_VSOCK)):
        return int(answer) == errno.EPERM
    return (called in NOW_ALLOWED and answer == "0") or int(call) & 0xFFFF in NUMBERS_OF_NEWER_CALLS


@pytest.mark.parametrize("setup", [one for one in SETUPS if one != "cri"])
def test_system_calls_get_the_same_answers_as_on_containerd(containerd: Answers, tmp_path_factory, setup: str) -> None:
    ours = observe(tmp_path_factory.mktemp(setup), setup)
    assert ours.keys() == containerd.keys()
    assert {"0", "1", "5", "13", "22", "28", "38"} <= set(containerd.values())
    different = {key: (answer, containerd[key]) for key, answer in ours.items() if answer != containerd[key]}
    assert not {key: both for key, both in different.items() if not is_documented(*key, both[0])}
