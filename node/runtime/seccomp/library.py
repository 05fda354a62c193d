"""Compiles profiles to BPF programs with the machine's libseccomp."""

from __future__ import annotations

import ctypes
import errno
import logging
import os
import struct
from functools import cache, lru_cache
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.host import kernel
from node.runtime.helper.privileges import IF_ABOVE, IF_EQUAL, LOAD, RETURN, assemble
from node.runtime.seccomp.profile import ALLOW, ERRNO, LOG, TRACE, CallProfile

__all__ = ["compile_profile", "is_available"]

log = logging.getLogger("quarterdeck.runtime")

#: The kernel accepts 4,096 instructions.
_PROGRAM_BYTES_MAX: Final = 4096 * 8
#: The kernel reports calls of the ABI x32 as calls of x86-64, with a high bit in their numbers.
_X32, _X86_64 = 0x4000_003E, 0xC000_003E
#: A few old calls of 32-bit ARM have these bits in their numbers.
_ARM_PRIVATE: Final = 0xF_0000


@cache
def _load() -> ctypes.CDLL:
    library = ctypes.CDLL("libseccomp.so.2")
    library.seccomp_init.restype = ctypes.c_void_p
    library.seccomp_arch_native.restype = library.seccomp_arch_resolve_name.restype = ctypes.c_uint32
    return library


@cache
def is_available() -> bool:
    """Return whether the library is installed, and the kernel has seccomp. If not, log the reason once."""
    try:
        why = "" if _load().seccomp_api_get() > 1 else "the kernel has no seccomp"
    except OSError as error:
        why = f"{error}; install the package libseccomp2 or libseccomp, and restart the agent"
    if why:
        log.warning("event=no_seccomp why=%r: this node refuses pods with a seccompProfile", why)
    return not why


@lru_cache(maxsize=32)
def compile_profile(profile: CallProfile) -> bytes:
    """Return the program of a profile. Calls that the library does not know are left out, as with runc.

    Raises:
        ConfigError: the library refuses the profile, or the program is too long.
        OSError: the limit of descriptors is reached.
    """
    library = _load()
    context = ctypes.c_void_p(library.seccomp_init(profile.default_action))
    if context.value is None:
        raise ConfigError("this machine does not support the defaultAction")
    try:
        architectures = {library.seccomp_arch_native()}
        # Images are chosen for the kernel, which may have 64 bits while the library has 32, as in Raspberry Pi OS.
        of_kernel = {os.uname().machine} & {"x86_64", "aarch64"}
        for name in (*of_kernel, *profile.architectures):
            if not (token := library.seccomp_arch_resolve_name(name.removeprefix("SCMP_ARCH_").lower().encode())):
                raise ConfigError(f"unknown architecture {name[:60]!r}; want a name such as SCMP_ARCH_X86_64")
            if token not in architectures:
                _check(library.seccomp_arch_add(context, token), f"the architecture {name}")
                architectures.add(token)
        for call, action, conditions in profile.rules:
            number = library.seccomp_syscall_resolve_name(call.encode())
            if number != -1 and action != profile.default_action:
                array = b"".join(struct.pack("IIQQ", *one) for one in conditions)
                result = library.seccomp_rule_add_array(context, action, number, len(conditions), array)
                _check(result, f"a rule for {call}")
        with open(kernel.memfd_create("seccomp"), "rb") as file:
            _check(library.seccomp_export_bpf(context, file.fileno()), "the profile")
            file.seek(0)
            program = b"".join(_hide_newer_calls(profile, one) for one in architectures) + file.read()
    finally:
        library.seccomp_release(context)
    if len(program) > _PROGRAM_BYTES_MAX:
        raise ConfigError("the filter is too long for the kernel; remove rules or architectures")
    return program


def _check(result: int, what: str) -> None:
    if result < 0:
        why = "it contradicts an earlier rule" if result == -errno.EEXIST else os.strerror(-result)
        raise ConfigError(f"libseccomp refuses {what}: {why}")


def _hide_newer_calls(profile: CallProfile, architecture: int) -> bytes:
    """Return instructions that answer ENOSYS to the forbidden calls that are newer than all calls in a profile. The C
    library then falls back to an older call, which it does not do after EPERM."""
    numbers = (_load().seccomp_syscall_resolve_name_arch(architecture, one.call.encode()) for one in profile.rules)
    newest = max((one for one in numbers if one >= 0 and not one & _ARM_PRIVATE), default=0)
    if not newest or profile.default_action & ~0xFFFF in (ALLOW, LOG, TRACE):
        return b""
    return assemble(
        (LOAD, 0, 0, 4),  # the architecture
        (IF_EQUAL, 0, 4, _X86_64 if architecture == _X32 else architecture),
        (LOAD, 0, 0, 0),  # the number of the call
        (IF_ABOVE, 0, 2, newest),
        (IF_ABOVE, 1, 0, newest | 0xFFFF),  # x32 and ARM's private calls have their own ranges
        (RETURN, 0, 0, ERRNO | errno.ENOSYS),
    )
