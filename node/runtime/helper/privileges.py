"""Restricts the user, the capabilities and the system calls of this process, just before it becomes a program."""

from __future__ import annotations

import ctypes
import os

from node.runtime.helper.linux import check, libc, prctl

__all__ = [
    "IF_ABOVE",
    "IF_EQUAL",
    "LOAD",
    "RETURN",
    "assemble",
    "drop_capabilities",
    "filter_calls",
    "forbid_new_privileges",
    "limit_capabilities",
    "pretend_to_switch_users",
    "spare_apt_the_switch",
    "switch",
]

_SET_KEEPCAPS, _CAPBSET_READ, _CAPBSET_DROP, _SET_NO_NEW_PRIVS, _GET_NO_NEW_PRIVS = 8, 23, 24, 38, 39
_SYS_ADMIN = 1 << 21
#: Maps an architecture to its ID in seccomp filters, and to its system calls that change users, groups or owners.
_SWITCHING_CALLS = {
    "x86_64": (0xC000003E, (92, 93, 94, 260, 105, 106, 113, 114, 116, 117, 119)),
    "aarch64": (0xC00000B7, (54, 55, 143, 144, 145, 146, 147, 149, 159)),
}
#: The version of the structures for capget and capset: two times the effective, permitted and inheritable bits.
_CAPABILITY_VERSION = 0x20080522
_SET_SECCOMP, _FILTER = 22, 2
#: The instructions and results of a seccomp filter. With ``_SUCCEED``, the kernel skips a call and returns 0.
LOAD, IF_EQUAL, IF_ABOVE, RETURN, _SUCCEED, _ALLOW = 0x20, 0x15, 0x25, 0x06, 0x00050000, 0x7FFF0000
_APT_SETTINGS = "/etc/apt/apt.conf.d"


class _Instruction(ctypes.Structure):
    _fields_ = (
        ("code", ctypes.c_uint16),
        ("skip_if_true", ctypes.c_uint8),
        ("skip_if_false", ctypes.c_uint8),
        ("value", ctypes.c_uint32),
    )


class _Filter(ctypes.Structure):
    _fields_ = (("length", ctypes.c_ushort), ("instructions", ctypes.c_char_p))


def assemble(*steps: tuple[int, int, int, int]) -> bytes:
    """Encode the instructions of a seccomp filter."""
    return b"".join(bytes(_Instruction(*step)) for step in steps)


def _install(program: bytes) -> int:
    described = _Filter(len(program) // ctypes.sizeof(_Instruction), program)
    return int(libc.prctl(_SET_SECCOMP, ctypes.c_ulong(_FILTER), ctypes.byref(described)))


def filter_calls(program: bytes) -> None:
    """Install a seccomp filter. Call this just before exec, so that a profile need not allow the helper's calls.

    The kernel demands either no_new_privs, which disables setuid programs, or CAP_SYS_ADMIN. :func:`switch` can keep
    that capability until exec, which computes all capabilities anew.
    """
    if not prctl(_GET_NO_NEW_PRIVS, 0):
        header, sets = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION), (ctypes.c_uint32 * 6)()
        check(libc.capget(header, sets), "capget")
        sets[0] |= _SYS_ADMIN
        check(libc.capset(header, sets), "capset")
    if _install(program) < 0:
        number = ctypes.get_errno()
        raise OSError(number, f"the kernel refuses the seccomp filter: {os.strerror(number)}")


def pretend_to_switch_users() -> None:
    """If root is the only user of the namespace, let calls that switch users or change owners succeed without an
    effect. They would all fail, and servers such as nginx would end."""
    with open("/proc/self/uid_map") as file:
        is_only_root = file.read().split()[::2] == ["0", "1"]
    machine, calls = _SWITCHING_CALLS.get(os.uname().machine, (0, ()))
    if not is_only_root or not calls:
        return
    steps = [
        (LOAD, 0, 0, 4),  # the architecture
        (IF_EQUAL, 0, len(calls) + 1, machine),
        (LOAD, 0, 0, 0),  # the number of the call
        *((IF_EQUAL, len(calls) - index, 0, call) for index, call in enumerate(calls)),
        (RETURN, 0, 0, _ALLOW),
        (RETURN, 0, 0, _SUCCEED),
    ]
    # If the kernel has no seccomp, this call fails. The container still runs, and gets the errors of its own calls.
    _install(assemble(*steps))


def spare_apt_the_switch() -> None:
    """Configure apt to download as root. It checks that its switch to another user had an effect, and would fail."""
    if os.path.isdir(_APT_SETTINGS) and os.stat(_APT_SETTINGS).st_dev == os.stat("/").st_dev:  # not in a volume
        try:
            with open(f"{_APT_SETTINGS}/00quarterdeck-single-user", "x") as file:
                file.write('APT::Sandbox::User "root";\n')
        except OSError:
            return  # the file exists, or a read-only volume covers the directory and apt reports its own error


def forbid_new_privileges() -> None:
    check(prctl(_SET_NO_NEW_PRIVS, 1), "prctl")


def limit_capabilities(allowed: int) -> None:
    """Remove all other capabilities from the bounding set, and empty the inheritable set, so that no later program
    gets them."""
    header, sets = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION), (ctypes.c_uint32 * 6)()
    check(libc.capget(header, sets), "capget")
    sets[2] = sets[5] = 0
    check(libc.capset(header, sets), "capset")
    for number in range(64):
        if not allowed >> number & 1 and prctl(_CAPBSET_READ, number) == 1:
            check(prctl(_CAPBSET_DROP, number), "dropping capabilities")


def drop_capabilities() -> None:
    """Give up all capabilities, now and for later programs."""
    limit_capabilities(0)
    check(libc.capset((ctypes.c_uint32 * 2)(_CAPABILITY_VERSION), (ctypes.c_uint32 * 6)()), "capset")


def switch(run_as: list[int], *, has_image: bool, has_filter: bool = False) -> None:
    """Become a user, with a group and further groups. With an image, the group is one of the further groups too, as
    with containerd. An empty list changes nothing. ``has_filter`` prepares for :func:`filter_calls`."""
    if run_as:
        # With no_new_privs, a program could get its file capabilities if this process still had them.
        if has_filter and not prctl(_GET_NO_NEW_PRIVS, 0):
            check(prctl(_SET_KEEPCAPS, 1), "prctl")
        uid, gid, *further = run_as
        os.setgroups(list({gid, *further}) if has_image else further)
        os.setresgid(gid, gid, gid)
        os.setresuid(uid, uid, uid)
