"""Decides how a container with an image gets its user. There are three kinds of namespaces:

``mount``
    The agent is root. Users and file owners are those of the machine.
``subordinate``
    Root of the container is the agent's user, and its other users are subordinate IDs. Programs can switch users.
``user``
    The container has a single user, who is the agent's user on the host and owns all files. If that user is root, calls
    that switch users or change owners succeed without an effect. That is enough for nginx and Apache, and apt gets a
    setting with which it does not switch.

The entry points of redis, postgres and many other images start themselves again until they are no longer root. With a
single user they would never end, so such a container starts as the user to whom its entry point would switch.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from pathlib import Path

import psutil

from controlplane.base.host import subordinate_ids
from node.images.container import ImageUser, declared_volumes, of_image, switched_user
from node.images.store import Image
from node.runtime.base import ContainerConfig
from node.runtime.cri.messages import MASKED_PATHS, READ_ONLY_PATHS, resources_of
from node.runtime.mounts import ImageRoot, MountNamespaces

__all__ = ["plan_container"]


def plan_container(
    config: ContainerConfig, image: Image, own_dir: Path, found: MountNamespaces, earlier: Mapping[str, str]
) -> tuple[ContainerConfig, ImageRoot, MountNamespaces]:
    """Return the completed configuration, the root file system and the namespaces of a container.

    Args:
        own_dir: the directory for the files that the container writes.
        found: the namespaces that work on this machine.
        earlier: the kinds of namespaces of the pod's earlier runs with images, by the container's name.

    Raises:
        ContainerRuntimeError: see ``of_image``.
    """
    completed, user = of_image(config, image)
    kind = found.kind
    if kind == "user":
        if not (why := _why_single_user(config, image, user, earlier)):
            kind = "subordinate"
        elif user.uid == 0:
            completed, user = _start_as_switched_user(config, image, completed, user, why)
    if kind != "user" and (user.uid, user.gid, *user.further) != (0, 0):
        completed = dataclasses.replace(completed, run_as=(user.uid, user.gid, *user.further))
    context = config.container.securityContext
    sees_all = context.privileged or context.procMount == "Unmasked"
    root = ImageRoot(
        image.root,
        own_dir / "written",
        own_dir / "work",
        (user.uid, user.gid),
        image.owners,
        read_only=context.readOnlyRootFilesystem,
        privileged=context.privileged,
        volumes=declared_volumes(completed, image),
        masked_paths=() if sees_all else MASKED_PATHS,
        read_only_paths=() if sees_all else READ_ONLY_PATHS,
        oom_score_adj=resources_of(config.pod, config.container, psutil.virtual_memory().total).oom_score_adj,
    )
    return completed, root, MountNamespaces(kind)


def _why_single_user(config: ContainerConfig, image: Image, user: ImageUser, earlier: Mapping[str, str]) -> str:
    """Return the reason why a container gets no subordinate IDs. Empty if it gets them.

    A single user suits containers that do not start as root, because that user owns all files in the volumes. This
    replaces ``fsGroup``, which the agent cannot apply. But init containers and earlier runs may have set owners in the
    volumes, so a container gets the same kind of namespaces as they had.
    """
    pod = config.pod
    if why := subordinate_ids.find().why_none:
        return why
    if not image.owners.exists():
        return "an earlier release has unpacked the image: remove it with `qd images rm`"
    if max(user.uid, user.gid, *user.further) > subordinate_ids.ID_MAX:
        return f"the container has an ID above {subordinate_ids.ID_MAX}"
    of_pod, containers = pod.spec.securityContext, (*pod.spec.initContainers, *pod.spec.containers)
    if of_pod.HasField("fsGroup") or of_pod.runAsUser or any(one.securityContext.runAsUser for one in containers):
        return "the pod sets fsGroup or runAsUser"
    before = {earlier.get(name) for name in (config.name, *(one.name for one in pod.spec.initContainers))}
    if "subordinate" in before:
        return ""
    if "user" in before:
        return "an init container or an earlier run had a single user"
    return "it does not start as root" if user.uid else ""


def _start_as_switched_user(
    config: ContainerConfig, image: Image, completed: ContainerConfig, root: ImageUser, why: str
) -> tuple[ContainerConfig, ImageUser]:
    """Return the configuration and the user with which a container starts instead of root. Add an event if the entry
    point would switch users."""
    name = switched_user(completed, image)
    if name is None:
        return completed, root
    problem = f"Container {config.name} cannot switch users ({why})"
    if not name:
        config.tell("Warning", "SingleUser", f"{problem}. If it does not start, set securityContext.runAsUser")
        return completed, root
    others = {key: value for key, value in image.settings.items() if key.casefold() != "user"}
    completed, user = of_image(config, dataclasses.replace(image, settings={**others, "User": name}))
    if user.uid == 0:  # the pod insists on root
        config.tell("Warning", "SingleUser", f"{problem}. If it does not start, remove runAsUser: 0")
    else:
        config.tell("Normal", "SingleUser", f"{problem}, so it starts as the user {name}")
    return completed, user
