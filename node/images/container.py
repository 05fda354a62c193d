"""Completes a container with the program, environment, working directory and user of its image. Values of the pod take
precedence."""

from __future__ import annotations

import dataclasses
import os
import re
import signal
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from controlplane.pb.cri.v1 import runtime_pb2 as cri
from node.images.archive import get
from node.images.store import Image
from node.images.unpack import resolve_inside
from node.runtime.base import ContainerConfig, CreateError, Mount
from node.runtime.cri.messages import check_user

__all__ = ["ImageUser", "of_image", "switched_user"]

_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_ID_MAX: Final = (1 << 32) - 2
_DIGITS_MAX: Final = 10
_FILE_BYTES_MAX: Final = 1 << 20
#: Limits that keep the search quick: the size of an entry point, and the number of directories in ``PATH``.
_SCRIPT_BYTES_MAX: Final = 64 << 10
_PLACES_MAX: Final = 64
_ASKS_FOR_USER: Final = re.compile(r"\bid -u\b|\$\{?E?UID\b|\bwhoami\b")
#: A command that switches users. The pattern captures the user's name, number or variable.
_SWITCH: Final = re.compile(
    r"""(?:\b(?:gosu|su-exec|setuidgid|runuser -u) +|--(?:reuid|userspec)[= ])["']?([\w$][-\w{}]*)"""
)


@dataclass(frozen=True, slots=True)
class ImageUser:
    """The numeric IDs of a user and its groups, and its home directory."""

    uid: int
    gid: int
    further: tuple[int, ...] = ()
    home: str = "/"


def of_image(config: ContainerConfig, image: Image) -> tuple[ContainerConfig, ImageUser]:
    """Return the container's configuration, completed with the settings of its image, and the user of its processes.
    ``run_as`` stays empty.

    Raises:
        ContainerRuntimeError: the container has no command, the image does not know the user, or the pod forbids it.
    """
    settings, container = image.settings, config.container
    argv = config.argv
    if not container.command:
        argv = (*_texts(settings, "Entrypoint"), *(argv or _texts(settings, "Cmd")))
    if not argv:
        raise CreateError("CreateContainerError", "no command specified: neither the pod nor the image has one")
    user = _user(config, image)
    given = dict(text.partition("=")[::2] for text in _texts(settings, "Env") if text.partition("=")[0])
    completed = dataclasses.replace(
        config,
        argv=argv,
        env={"PATH": _PATH, "HOME": user.home, **given, **config.env},
        working_dir=config.working_dir or get(settings, "WorkingDir", str) or "/",
        links={},
        mounts=[_placed(mount, image.root) for mount in config.mounts],
        stop_signal=container.lifecycle.stopSignal or _signal(get(settings, "StopSignal", str)),
        run_as=(),
    )
    return completed, user


def switched_user(config: ContainerConfig, image: Image) -> str | None:
    """Return the name of the user to whom a container's entry point switches if it finds that it runs as root.

    The result is None if the container's program is no such script, and empty if the script does not name a user of the
    image. ``config`` is a result of :func:`of_image`.
    """
    program = config.argv[0]
    places = [""] if "/" in program else config.env["PATH"].split(":", _PLACES_MAX)[:_PLACES_MAX]
    paths = (os.path.join(config.working_dir, place, program) for place in places)
    script = next(filter(None, (_read(image.root, path, _SCRIPT_BYTES_MAX) for path in paths)), "")
    code = "\n".join(line for line in script.splitlines() if not line.lstrip().startswith("#"))
    wanted = _SWITCH.findall(code)
    if not (script.startswith("#!") and wanted and _ASKS_FOR_USER.search(code)):
        return None
    names = {key: one[0] for one in _lines(image.root, "/etc/passwd", 7) if one[2] != "0" for key in (one[0], one[2])}
    return next((names[one] for one in wanted if one in names), "")


def _texts(settings: Mapping[str, Any], key: str) -> tuple[str, ...]:
    return tuple(one for one in get(settings, key, list) if isinstance(one, str))


def _placed(mount: Mount, root: Path) -> Mount:
    """Resolve links of the image in the path of a mount. For example, /var/run may be a link to /run."""
    place = resolve_inside(str(root), mount.path).removeprefix(str(root))
    return dataclasses.replace(mount, path=place)


def _signal(text: str) -> str:
    """Return the name of a signal. Images may also give its number."""
    try:
        if text.isdecimal():
            return signal.Signals(int(text)).name
        return signal.Signals[f"SIG{text.upper().removeprefix('SIG')}"].name
    except (KeyError, ValueError):  # the signal is missing or unknown, or has no name
        return "SIGTERM"


def _user(config: ContainerConfig, image: Image) -> ImageUser:
    wanted, _, group = get(image.settings, "User", str).partition(":")
    accounts = list(_lines(image.root, "/etc/passwd", 7))
    groups = list(_lines(image.root, "/etc/group", 4))
    account = next((one for one in accounts if wanted and wanted in (one[0], one[2])), None)
    uid = _number(account[2] if account else wanted or "0")
    gid = _number(account[3]) if account else 0
    if group:
        gid = _number(next((one[2] for one in groups if one[0] == group), group))
    if wanted.isdecimal() or not wanted:
        check_user(config.pod, config.container, cri.Image(uid=cri.Int64Value(value=uid or 0)))
    else:
        check_user(config.pod, config.container, cri.Image(username=wanted))
    contexts = (config.container.securityContext, config.pod.spec.securityContext)
    if (own := next((one.runAsUser for one in contexts if one.HasField("runAsUser")), None)) is not None:
        uid, wanted = own, str(own)
        account = next((one for one in accounts if one[2] == wanted), None)
        gid = _number(account[3]) if account else 0
    gid = next((one.runAsGroup for one in contexts if one.HasField("runAsGroup")), gid)
    if uid is None or gid is None:
        raise CreateError("CreateContainerError", f'unable to find user "{wanted}" or its group in the image')
    account = account or next((one for one in accounts if one[2] == str(uid)), None)
    of_pod = config.pod.spec.securityContext
    further = [*of_pod.supplementalGroups, *([of_pod.fsGroup] if of_pod.HasField("fsGroup") else [])]
    if account is not None:
        theirs = [_number(one[2]) for one in groups if account[0] in one[3].split(",")]
        further += [number for number in theirs if number is not None]
    return ImageUser(uid, gid, tuple(dict.fromkeys(further)), account[5] if account and account[5] else "/")


def _number(text: str) -> int | None:
    return (
        int(text) if text.isascii() and text.isdecimal() and len(text) <= _DIGITS_MAX and int(text) <= _ID_MAX else None
    )


def _lines(root: Path, path: str, fields: int) -> Iterator[Sequence[str]]:
    """Yield the fields of each line in a file of the image, such as /etc/passwd. The file may be missing."""
    for line in _read(root, path, _FILE_BYTES_MAX).splitlines():
        found = line.split(":")
        if len(found) >= fields:
            yield found


def _read(root: Path, path: str, bytes_max: int) -> str:
    """Return the beginning of a file of the image. Empty if there is no such file."""

    def open_plain(place: str, flags: int) -> int:
        return os.open(place, flags | os.O_NONBLOCK | os.O_NOFOLLOW)

    try:
        with open(resolve_inside(str(root), path), errors="replace", opener=open_plain) as file:
            return file.read(bytes_max)
    except (OSError, ValueError):  # a NUL character in the path causes a ValueError
        return ""
