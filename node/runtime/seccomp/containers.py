"""Chooses and compiles the seccomp profile of a container."""

from __future__ import annotations

import os
from pathlib import Path, PurePosixPath

from controlplane.base.errors import ConfigError
from controlplane.kube.protections import seccomp_profile
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod, SeccompProfile
from node.runtime.base import CreateError
from node.runtime.capabilities import capability_names
from node.runtime.seccomp import library
from node.runtime.seccomp.default import default_profile
from node.runtime.seccomp.profile import read_profile

__all__ = ["filter_of", "profile_path", "requested_profile"]


def requested_profile(pod: Pod, container: Container) -> SeccompProfile:
    return seccomp_profile(pod.metadata.annotations, pod.spec, container)


def profile_path(requested: SeccompProfile, directory: Path) -> Path:
    """Return the file of a ``Localhost`` profile. Raises CreateError if the pod names a file outside ``directory``."""
    name = PurePosixPath(requested.localhostProfile)
    if name.is_absolute() or ".." in name.parts or not name.parts or "\0" in str(name):
        why = f"localhostProfile {str(name)!r}: want a file below {directory}, by a relative path without '..'"
        raise CreateError("CreateContainerConfigError", why)
    return directory / name


def filter_of(pod: Pod, container: Container, directory: Path) -> bytes:
    """Return the BPF program for a container; empty: the container is unconfined. Without libseccomp, the agent has
    refused a pod with a profile, unless a release up to 0.9.0 has started that pod. Raises CreateError."""
    requested, context = requested_profile(pod, container), container.securityContext
    if requested.type not in ("RuntimeDefault", "Localhost") or context.privileged or not library.is_available():
        return b""
    try:
        if requested.type == "Localhost":
            return library.compile_profile(read_profile(profile_path(requested, directory)))
        return library.compile_profile(default_profile(capability_names(context), os.uname().machine))
    except (ConfigError, OSError) as error:
        name = requested.localhostProfile or requested.type
        raise CreateError("CreateContainerError", f"seccomp profile {name}: {error}") from error
