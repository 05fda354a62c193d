"""Reads the Docker configuration of the agent's user, and asks the credential helpers that it names."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from typing import Any, Final

from controlplane.base.errors import QuarterdeckError
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.formats.text import printable
from controlplane.kube.encoding.config_file import nearest, read_settings
from controlplane.pb.cri.v1 import runtime_pb2 as cri
from node.images.archive import get
from node.images.credentials import auth_of
from node.images.names import HUB

__all__ = ["CredentialHelperError", "ask_helper", "read", "stored_credentials"]

#: The keys that matter for pulls. The file belongs to Docker, which knows many more.
_KEYS: Final = ("auths", "credsStore", "credHelpers")
_AUTH_KEYS: Final = ("auth", "username", "password", "identitytoken", "registrytoken", "email", "serveraddress")
#: The name under which ``docker login`` stores the credentials for Docker Hub.
_HUB_SERVER: Final = "https://index.docker.io/v1/"
#: The time limit of a helper, which may wait for a password of its user.
_HELPER_S: Final = 20.0
_NOT_FOUND: Final = "credentials not found"
#: The user name by which a helper says that the secret is an identity token.
_TOKEN: Final = "<token>"  # noqa: S105 - no password
_REASON_MAX: Final = 200


class CredentialHelperError(QuarterdeckError):
    """A credential helper has failed."""


def read() -> dict[str, Any]:
    """Return the settings for pulls in ``~/.docker/config.json``. Empty if there is no such file.

    Raises:
        ConfigError: the file cannot be read, or is invalid.
    """
    file = Path(os.environ.get("DOCKER_CONFIG") or os.path.expanduser("~/.docker"), "config.json")
    if not os.path.exists(file):
        return {}
    top = read_settings(file, has_secrets=True)
    top.expect(*_KEYS, *(key for key in top if nearest(key, _KEYS) is None))
    auths = top.section("auths").entries()
    for entry in auths.values():
        entry.expect(*_AUTH_KEYS)
    helpers = top.section("credHelpers")
    return {
        "auths": {server: {key: entry.text(key) for key in _AUTH_KEYS} for server, entry in auths.items()},
        "credsStore": top.text("credsStore"),
        "credHelpers": {server: helpers.text(server) for server in helpers},
    }


def stored_credentials(config: Any) -> bytes:
    """Return the credentials in the configuration itself, in the format of a pull secret."""
    return json.dumps({"auths": get(config, "auths", dict)}).encode()


def ask_helper(config: Any, host: str) -> cri.AuthConfig | None:
    """Return the credentials for a registry from the program in ``credHelpers`` or ``credsStore``. None if there is no
    such program, or if it has no credentials. The function blocks, so call it in a thread.

    Raises:
        CredentialHelperError: the program is missing, fails, or does not answer.
    """
    server = _HUB_SERVER if host == HUB else host
    helpers = get(config, "credHelpers", dict)
    name = get(helpers, server, str) or get(helpers, host, str) or get(config, "credsStore", str)
    if not name:
        return None
    program = f"docker-credential-{name}"
    try:
        done = subprocess.run(
            [program, "get"], input=server.encode(), capture_output=True, timeout=_HELPER_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise CredentialHelperError(f"{program}: no answer within {_HELPER_S:g} s") from None
    except (OSError, ValueError) as error:
        why = error.strerror if isinstance(error, OSError) else error  # a NUL character causes a ValueError
        raise CredentialHelperError(f"cannot run {program}, which Docker's config.json names: {why}") from error
    if done.returncode != 0:
        said = (done.stdout or done.stderr).decode(errors="replace").strip()
        if _NOT_FOUND in said:
            return None
        if "secret" in said.lower() and "{" in said:  # the helper has printed its answer before it failed
            said = f"exit status {done.returncode}"
        raise CredentialHelperError(f"{program} has failed: {printable(said[:_REASON_MAX])}")
    try:
        answer = parse_json(done.stdout)
    except ValueError:
        raise CredentialHelperError(f"{program}: its answer is not JSON") from None
    user, secret = get(answer, "Username", str), get(answer, "Secret", str)
    if not secret:
        return None
    return auth_of({"identitytoken": secret} if user == _TOKEN else {"username": user, "password": secret})
