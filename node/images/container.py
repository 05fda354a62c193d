"""Completes a container with the program, environment, working directory and user of its image. Values of the pod take
precedence."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
import re
import stat
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from controlplane.pb.cri.v1 import runtime_pb2 as cri
from node.images.accounts import ImageAccount, parse_accounts, parse_groups, parse_id
from node.images.store import Image
from node.runtime.base import ContainerConfig, CreateError, Mount
from node.runtime.cri.messages import check_user
from node.runtime.helper.paths import resolve_inside
from node.runtime.signals import stop_signal_name

__all__ = ["ImageUser", "declared_volumes", "of_image", "switched_user"]


_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_FILE_BYTES_MAX: Final = 1 << 20
#: Limits that keep the search quick: the size of a script, the number of directories in ``PATH``, of programs in each,
#: of files that are read, and of scripts that may come between the command and the entry point.
_SCRIPT_BYTES_MAX: Final = 64 << 10
_PLACES_MAX: Final = 64
_PROGRAMS_MAX: Final = 5_000
_PATHS_MAX: Final = 300
_WRAPPERS_MAX: Final = 3
_WORD: Final = re.compile(r"\$?\{?[\w./][-\w./]*")
_ASKS_FOR_USER: Final = re.compile(r"\bid -u\b|\$\{?E?UID\b|\bwhoami\b")
#: A command that switches users. The pattern captures the user's name, number or variable.
_SWITCH: Final = re.compile(
    r"""(?:\b(?:gosu|su-exec|setuidgid|(?:runuser|chpst|sudo)(?: -[EH]+)* -u) +|--(?:reuid|userspec)[= ]"""
    r"""|\bsu(?: -[lmp]?| -s \S+)* +(?=.*(?:\$0|BASH_SOURCE)))["']?([\w$][-\w{}]*)"""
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
        entry_point = _texts(settings, "Entrypoint")  # ENTRYPOINT [""] removes the entry point of a base image
        argv = (*(() if entry_point == ("",) else entry_point), *(argv or _texts(settings, "Cmd")))
    if not argv:
        raise CreateError("CreateContainerError", "no command specified: neither the pod nor the image has one")
    user = _user(config, image)
    given = dict(text.partition("=")[::2] for text in _texts(settings, "Env") if text.partition("=")[0])
    completed = dataclasses.replace(
        config,
        argv=argv,
        env={"PATH": _PATH, **given, **config.env, "HOME": config.env.get("HOME", given.get("HOME", "")) or user.home},
        working_dir=config.working_dir or _setting(settings, "WorkingDir", str) or "/",
        links={},
        mounts=[_placed(mount, image.root) for mount in config.mounts],
        stop_signal=stop_signal_name(container.lifecycle.stopSignal or _setting(settings, "StopSignal", str)),
        run_as=(),
    )
    return completed, user


def declared_volumes(config: ContainerConfig, image: Image) -> list[str]:
    """Return the directories that an image declares with ``VOLUME``, except for those in the pod's own volumes.
    ``config`` is a result of :func:`of_image`."""
    found = set()
    for path in _setting(image.settings, "Volumes", dict):
        try:
            place = resolve_inside(str(image.root), path)
        except OSError, ValueError:  # a loop of links, or a NUL character
            continue
        if os.path.isdir(place) and (inside := place.removeprefix(str(image.root))):
            found.add(inside)
    return sorted(one for one in found if not any(Path(one).is_relative_to(mount.path) for mount in config.mounts))


def switched_user(config: ContainerConfig, image: Image) -> str | None:
    """Return the name of the user to whom a container's entry point switches if it finds that it runs as root.

    The result is None if the container's command leads to no such script, and empty if the script does not name a user
    of the image. ``config`` is a result of :func:`of_image`.
    """
    for code in _scripts(config, image):
        if (wanted := _SWITCH.findall(code)) and _ASKS_FOR_USER.search(code):
            names = {key: one.name for one in _accounts(image) if one.uid for key in (one.name, str(one.uid))}
            return next((names[one] for word in wanted if (one := _expanded(word, config.env)) in names), "")
    return None


def _scripts(config: ContainerConfig, image: Image) -> Iterator[str]:
    """Yield a container's command, and the code of the scripts that it names, directly or through other scripts.

    Commands often wrap the entry point: in ``sh -c``, in ``tini``, or in a script from a ConfigMap.
    """
    programs = _programs(config, image)
    waiting, tried = deque([(" ".join(config.argv)[:_SCRIPT_BYTES_MAX], 0)]), set[str]()
    while waiting:
        code, depth = waiting.popleft()
        yield code
        for word in dict.fromkeys(_WORD.findall(code)) if depth <= _WRAPPERS_MAX else ():
            name = _expanded(word, config.env)
            path = programs.get(name, "")
            if not path and ("/" in name or name.endswith(".sh")):
                path = os.path.normpath(os.path.join(config.working_dir, name))
            if not path or path in tried or len(tried) >= _PATHS_MAX:
                continue
            tried.add(path)
            text = _read(*_located(config, image, path), _SCRIPT_BYTES_MAX)
            if text.startswith("#!") or path.endswith(".sh"):
                lines = (line for line in text.splitlines() if not line.lstrip().startswith("#"))
                waiting.append(("\n".join(lines), depth + 1))


def _programs(config: ContainerConfig, image: Image) -> dict[str, str]:
    """Return the path of each program in the container's ``PATH``, by its name."""
    found: dict[str, str] = {}
    for place in config.env["PATH"].split(":", _PLACES_MAX)[:_PLACES_MAX]:
        directory = os.path.join(config.working_dir, place)
        root, inside = _located(config, image, directory)
        with contextlib.suppress(OSError, ValueError), os.scandir(resolve_inside(str(root), inside)) as entries:
            for entry in itertools.islice(entries, _PROGRAMS_MAX):
                found.setdefault(entry.name, f"{directory}/{entry.name}")
    return found


def _expanded(word: str, env: Mapping[str, str]) -> str:
    return env.get(word.strip("${}"), "") if word.startswith("$") else word


def _located(config: ContainerConfig, image: Image, path: str) -> tuple[Path, str]:
    """Return the image's directory or the volume that contains a path of the container, and the path in it."""
    around = [one for one in config.mounts if Path(path).is_relative_to(one.path)]
    if not around:
        return image.root, path
    mount = max(around, key=lambda one: len(one.path))
    return mount.source, f"{mount.inside}/{Path(path).relative_to(mount.path)}"


def _setting[T](settings: Mapping[str, Any], key: str, kind: type[T]) -> T:
    """Return a setting of an image as containerd reads it. Up to 0.9.0, its key may be stored in any case.

    Raises:
        CreateError: the value has another type. To skip it could make the container root.
    """
    found = kind()
    for name, value in settings.items():
        if name.casefold() == key.casefold() and value is not None:
            if not isinstance(value, kind):
                why = f"{name} in the image's configuration has the wrong type; build the image again"
                raise CreateError("CreateContainerError", why)
            found = value
    return found


def _texts(settings: Mapping[str, Any], key: str) -> tuple[str, ...]:
    return tuple(one for one in _setting(settings, key, list) if isinstance(one, str))


def _placed(mount: Mount, root: Path) -> Mount:
    """Resolve links of the image in the path of a mount. For example, /var/run may be a link to /run."""
    place = resolve_inside(str(root), mount.path).removeprefix(str(root))
    return dataclasses.replace(mount, path=place, requested_path=mount.path)


def _user(config: ContainerConfig, image: Image) -> ImageUser:
    wanted, _, group = _setting(image.settings, "User", str).partition(":")
    accounts = _accounts(image)
    groups = parse_groups(_read(image.root, "/etc/group", _FILE_BYTES_MAX))
    account = _account_of(wanted, accounts)
    uid = account.uid if account else parse_id(wanted or "0")
    gid = account.gid if account else 0
    if group and (gid := parse_id(group)) is None:
        gid = next((one.gid for one in groups if one.name == group), None)
    if wanted.isdecimal() or not wanted:
        check_user(config.pod, config.container, cri.Image(uid=cri.Int64Value(value=uid or 0)))
    else:
        check_user(config.pod, config.container, cri.Image(username=wanted))
    contexts = (config.container.securityContext, config.pod.spec.securityContext)
    if (own := next((one.runAsUser for one in contexts if one.HasField("runAsUser")), None)) is not None:
        uid, wanted = own, str(own)
        account = _account_of(wanted, accounts)
        gid = account.gid if account else 0
    gid = next((one.runAsGroup for one in contexts if one.HasField("runAsGroup")), gid)
    if uid is None or gid is None:
        raise CreateError("CreateContainerError", f'unable to find user "{wanted}" or its group in the image')
    account = account or _account_of(str(uid), accounts)
    of_pod = config.pod.spec.securityContext
    further = [*of_pod.supplementalGroups, *([of_pod.fsGroup] if of_pod.HasField("fsGroup") else [])]
    if account is not None and of_pod.supplementalGroupsPolicy != "Strict":
        further += [one.gid for one in groups if account.name in one.members and one.gid is not None]
    return ImageUser(uid, gid, tuple(dict.fromkeys(further)), account.home if account and account.home else "/")


def _accounts(image: Image) -> list[ImageAccount]:
    return parse_accounts(_read(image.root, "/etc/passwd", _FILE_BYTES_MAX))


def _account_of(user: str, accounts: Sequence[ImageAccount]) -> ImageAccount | None:
    """Return the first account with this ID or name. A number is never a name."""
    if (uid := parse_id(user)) is not None:
        return next((one for one in accounts if one.uid == uid), None)
    return next((one for one in accounts if user and one.name == user), None)


def _read(root: Path, path: str, bytes_max: int) -> str:
    """Return the beginning of a file of the image. Empty if there is no such file."""
    try:
        place = resolve_inside(str(root), path)
        if not stat.S_ISREG(os.lstat(place).st_mode):  # opening a device or a pipe can have effects
            return ""
        with open(os.open(place, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW), errors="replace") as file:
            return file.read(bytes_max)
    except OSError, ValueError:  # a NUL character in the path causes a ValueError
        return ""
