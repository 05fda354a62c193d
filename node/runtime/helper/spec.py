"""The request that the agent sends to the helper, and the helper's answers.

A request consists of groups of texts; see ``mounts.packed``. It is not in the command line, because other users could
read it there. The files of a running agent can be replaced by another release. So new groups come last, and a missing
group or option means the behaviour of the previous release.

The helper answers on a socket that closes when the container's program runs. A message is the text of an error, or else
begins with a NUL character and one of the words below.
"""

from __future__ import annotations

import _socket
import os
import sys

#: The container's first process has this PID. It waits for one byte from the agent before it goes on.
STARTED = "started"
#: The message has descriptors of a new namespace of the pod. ``PIDS`` also has a pipe that keeps its process 1 alive.
IPC, SHARED_MEMORY, PIDS = "ipc", "shm", "pids"
#: The message has the agent's end of the container's terminal.
TERMINAL = "terminal"
#: The value of a namespace's option if the helper creates the namespace. A number is the descriptor of an existing one.
NEW = "new"
#: The value of the option ``PIDS`` for a new namespace that further containers will join.
NEW_SHARED = "shared"
#: The environment variables with the options of a command: words such as ``TERMINAL``, and the lines of control groups.
COMMAND_OPTIONS, COMMAND_GROUPS = "HELPER_OPTIONS", "HELPER_GROUPS"
#: The option of a command whose helper stays as its parent.
SUPERVISED = "supervised"
#: The mode of a mount that is read-only together with the mounts inside of it.
RECURSIVE = "rro"
_GROUPS = 17


def read_groups(descriptor: int) -> list[list[str]]:
    with open(descriptor, encoding="utf-8", errors="surrogateescape", newline="") as file:
        texts = iter(file.read().split("\0"))
    return [[next(texts) for _ in range(int(count))] for count in texts]


def mapping(texts: list[str]) -> dict[str, str]:
    return dict(zip(texts[::2], texts[1::2], strict=True))


class StartSpec:
    """The request to start a container. ``mounts.ProcessStart`` describes the attributes."""

    def __init__(self, descriptor: int) -> None:
        groups = read_groups(descriptor)
        groups += [[]] * (_GROUPS - len(groups))
        self.kind, self.hostname, self.top, self.cwd, open_files = groups[0]
        self.open_files_max = int(open_files)
        self.run_as = list(map(int, groups[1]))
        #: The path, the volume, the path in the volume, and a text that is empty if the mount is writable.
        self.mounts = list(zip(*(iter(groups[2]),) * 4, strict=True))
        self.argv, self.env = groups[3], mapping(groups[4])
        #: The directories with the image's files, with the container's writes, and for the overlay's own use.
        self.image = groups[5][:3]
        self.ids = list(map(int, groups[5][3:])) if self.kind == "user" else []
        self.owners = "".join(groups[5][3:]) if self.kind == "subordinate" else ""
        self.network = "".join(groups[6])
        self.flags = groups[7]
        self.capabilities = int(groups[8][0]) if groups[8] else None
        self.options, self.sysctls = mapping(groups[9]), mapping(groups[10])
        self.image_volumes, self.masked_paths, self.read_only_paths = groups[11:14]
        self.seccomp = "".join(groups[14])
        #: Words such as ``noexec``, by the path of a mount.
        self.mount_options = mapping(groups[15])
        #: The path of each mount as the pod gives it. In ``mounts``, the links of the image are resolved.
        self.requested_paths = groups[16] or [one[0] for one in self.mounts]


class AgentSocket:
    """The socket to the agent."""

    def __init__(self, descriptor: int) -> None:
        os.set_inheritable(descriptor, False)
        self.descriptor = descriptor

    def tell(self, word: str, text: str = "", descriptors: tuple[int, ...] = ()) -> None:
        numbers = b"".join(one.to_bytes(4, sys.byteorder) for one in descriptors)
        rights = [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, numbers)] if descriptors else []
        link = _socket.socket(fileno=self.descriptor)  # the module ``socket`` takes much longer to import
        try:
            link.sendmsg([f"\0{word} {text}".encode(errors="replace")], rights)
        finally:
            link.detach()

    def wait_for_permission(self) -> None:
        """Wait until the agent has recorded and limited this process. Exit if the agent closes the socket instead."""
        if not os.read(self.descriptor, 1):
            os._exit(1)
