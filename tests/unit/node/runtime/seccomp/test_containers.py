"""Seccomp profiles on the default runtime. ``tests/containers/test_seccomp.py`` compares all calls with containerd."""

from __future__ import annotations

import json
import os
import struct
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controlplane.pb.k8s.core_v1_pb2 import Container, Pod, SecurityContext
from node.runtime.base import CreateError
from node.runtime.helper.privileges import IF_EQUAL
from node.runtime.seccomp import library
from node.runtime.seccomp.containers import filter_of
from node.runtime.seccomp.default import default_profile
from tests.unit.node.images.support import Made, save
from tests.unit.node.runtime.image_containers_support import CONFIG, Host, image_layer
from tests.unit.node.runtime.mounts_support import KINDS

CONFINED = Pod(spec={"securityContext": {"seccompProfile": {"type": "RuntimeDefault"}}})
OWN_PROFILE = SecurityContext(seccompProfile={"type": "Localhost", "localhostProfile": "own.json"})


def denying(*names: str, **fields: object) -> dict[str, object]:
    return {"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": names, "action": "SCMP_ACT_ERRNO", **fields}]}


@pytest.fixture(params=KINDS)
async def host(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Host]:
    made = Host(tmp_path, request.param)
    made.layout.seccomp.mkdir()
    save(made.folder / "own.tar", "own:1", image=Made([image_layer()], CONFIG))
    await made.runtime.start()
    yield made
    for info in made.runtime.list_containers():
        await made.runtime.stop_container(info.id, 0)
    await made.runtime.close()


@pytest.mark.slow
async def test_a_filter_leaves_no_capabilities_and_does_not_change_no_new_privs(host: Host) -> None:
    script = "busybox awk '/^(CapPrm|CapEff|NoNewPrivs)/ { print $2 }' /proc/$$/status; busybox unshare -U id"
    for may_escalate, flag in ((True, "0"), (False, "1")):
        context = SecurityContext(allowPrivilegeEscalation=may_escalate)
        *status, refusal = (await host.prints(script, pod=CONFINED, context=context)).splitlines()
        assert status == ["0" * 16, "0" * 16, flag]
        assert "Operation not permitted" in refusal


@pytest.mark.slow
async def test_commands_keep_the_filter_after_the_agent_restarts_and_the_file_is_gone(host: Host) -> None:
    of_helper = ("setresuid", "setgroups", "capset", "chdir")
    file = host.layout.seccomp / "own.json"
    file.write_text(json.dumps(denying("mkdir", "mkdirat", *of_helper, errnoRet=28)))
    running = await host.run("exec sleep 600", context=OWN_PROFILE)
    file.unlink()
    await host.runtime.close()
    host.runtime = host.an_agent()
    await host.runtime.start()
    result = await host.runtime.exec_sync(running.id, ["busybox", "mkdir", "/dev/shm/new"], 60)
    assert "No space left" in str(result)


@pytest.mark.slow
async def test_a_profile_that_forbids_exec_causes_a_start_error(host: Host) -> None:
    (host.layout.seccomp / "own.json").write_text(json.dumps(denying("execve")))
    assert "cannot run 'sh': Operation not permitted" in await host.prints("id", context=OWN_PROFILE)


@pytest.mark.parametrize("context", [{"privileged": True}, {"seccompProfile": {"type": "Unconfined"}}])
def test_a_container_can_opt_out_of_the_profile_of_its_pod(tmp_path: Path, context) -> None:
    assert filter_of(CONFINED, Container(), tmp_path)
    assert not filter_of(CONFINED, Container(securityContext=context), tmp_path)


def test_without_the_library_containers_run_unfiltered_with_a_warning(tmp_path: Path, monkeypatch, caplog) -> None:
    def missing() -> None:
        raise OSError("cannot open shared object file")

    monkeypatch.setattr(library, "_load", missing)
    monkeypatch.setattr(library, "is_available", library.is_available.__wrapped__)
    assert not filter_of(CONFINED, Container(), tmp_path)
    assert "install the package libseccomp2" in caplog.text


def test_the_default_profile_compiles_for_arm() -> None:
    assert library.compile_profile(default_profile((), "aarch64"))


@pytest.mark.parametrize(("machine", "abi"), [("aarch64", 0xC00000B7), ("x86_64", 0xC000003E)])
def test_a_filter_covers_the_abi_of_the_kernel_if_python_has_another(monkeypatch, machine: str, abi: int) -> None:
    """A filter kills the programs of all other ABIs. With a 32-bit Python, those were the 64-bit images."""
    monkeypatch.setattr(os, "uname", lambda: os.uname_result(("Linux", "", "", "", machine)))
    program = library.compile_profile.__wrapped__(default_profile((), machine))
    assert (IF_EQUAL, abi) in struct.iter_unpack("H2xI", program)


@pytest.mark.parametrize(
    ("profile", "message"),
    [
        (None, "own.json"),
        ({}, "defaultAction is missing"),
        ({"defaultAction": "SCMP_ACT_NOTIFY"}, "line 1: defaultAction: want one of SCMP_ACT_ALLOW"),
        ({**denying("read"), "architectures": ["amd64"]}, "unknown architecture 'amd64'"),
        ({**denying("read"), "comment": "x" * 300_000}, "longer than 262144 bytes"),
        (denying("mount", includes={"caps": ["CAP_SYS_ADMIN"]}), "unknown key 'includes'"),
        (denying("mkdir, rmdir"), r"names\[0\]: want the name of one system call"),
        (denying("read", errnoRet=0x7FFF0000), "errnoRet: want a whole number from 0 to 4094"),
        (denying("read", args=[{"index": 6, "op": "SCMP_CMP_EQ"}]), "index: want a whole number from 0 to 5"),
        (denying("read", args=[{"value": -1, "op": "SCMP_CMP_EQ"}]), "value: want a whole number"),
        (denying(*["read"] * 2049), "more than 2048 rules"),
        (denying(*["read"] * 257, args=[{"op": "SCMP_CMP_EQ"}]), "256 conditions"),
    ],
)
def test_an_invalid_profile_is_refused_with_the_reason(tmp_path: Path, profile, message: str) -> None:
    if profile is not None:
        (tmp_path / "own.json").write_text(json.dumps(profile))
    with pytest.raises(CreateError, match=message):
        filter_of(Pod(), Container(securityContext=OWN_PROFILE), tmp_path)
