"""Collects the variables with which machines with a replica reach a bucket, and turns them into options of s3fs.

restic and s3fs read different variables and files. ``qd backup enable`` therefore resolves them once, and stores one
spelling of each. ``client.restic.location`` passes the result to restic.
"""

from __future__ import annotations

import base64
import functools
import hashlib
import json
import os
import re
import ssl
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from controlplane.base.errors import ConfigError
from controlplane.base.formats.text import read_text
from controlplane.base.host.kernel import memfd_create
from controlplane.client.restic.location import AUTHORITIES, endpoint_in, ignores_endpoints, region_in

__all__ = [
    "KEY_ID",
    "OPTIONS_VARIABLE",
    "TOKEN",
    "bucket_variables",
    "options_in",
    "place_environment",
    "s3_defaults",
    "with_content_md5",
]

OPTIONS_VARIABLE: Final = "QUARTERDECK_ARCHIVE_OPTIONS"
KEY_ID: Final = "AWS_ACCESS_KEY_ID"
TOKEN: Final = "AWS_SESSION_TOKEN"  # noqa: S105 - the name of a variable
_SECRET: Final = "AWS_SECRET_ACCESS_KEY"  # noqa: S105 - the name of a variable
_ENDPOINT: Final = "AWS_ENDPOINT_URL"
_REGION: Final = "AWS_REGION"
_BUNDLE: Final = "AWS_CA_BUNDLE"
_RESTIC_BUNDLES: Final = "RESTIC_CACERT"
_CREDENTIALS: Final = {"key": KEY_ID, "secret": _SECRET, "token": TOKEN}
#: Options of s3fs and of its client that restic needs too, and their variables.
_ACCESS_OPTIONS: Final = {
    **_CREDENTIALS, **{name.lower(): name for name in _CREDENTIALS.values()},
    "endpoint_url": _ENDPOINT, "region_name": _REGION, "verify": _BUNDLE,
}  # fmt: skip
_CHECKSUMS: Final = {
    "request_checksum_calculation": "AWS_REQUEST_CHECKSUM_CALCULATION",
    "response_checksum_validation": "AWS_RESPONSE_CHECKSUM_VALIDATION",
}
#: The certificates must fit into a Secret. All public authorities together have half of this size.
_BUNDLE_BYTES_MAX: Final = 512 * 1024
_CERTIFICATE: Final = re.compile(r"-----BEGIN CERTIFICATE-----([^-]*)")


def bucket_variables(environment: Mapping[str, str], stored: Mapping[str, str]) -> dict[str, str]:
    """Return the stored variables, updated with those of the user's environment. Raises ConfigError."""
    from_options, options = _split_options(environment)
    given = ({} if stored else _profile_variables(environment)) | from_options
    given |= {name: value.strip() for name, value in environment.items() if value.strip()}
    found = dict(stored)
    if given.get(KEY_ID, stored.get(KEY_ID)) != stored.get(KEY_ID):  # a secret and a token belong to one key
        found |= {_SECRET: "", TOKEN: ""}
    found |= {name: given[name] for name in (*_CREDENTIALS.values(), *_CHECKSUMS.values()) if name in given}
    if bool(found.get(KEY_ID)) != bool(found.get(_SECRET)):
        raise ConfigError(f"the bucket's credentials are incomplete: set both {KEY_ID} and {_SECRET}")
    if endpoint_in(given) or ignores_endpoints(given):
        found[_ENDPOINT] = endpoint_in(given)
    if region := region_in(environment) or region_in(given):
        found |= {_REGION: region.strip(), "AWS_DEFAULT_REGION": ""}
    if {_BUNDLE, _RESTIC_BUNDLES} & {*given, *environment}:  # an empty variable removes the stored certificates
        found[AUTHORITIES] = _authorities_in(given)
    if OPTIONS_VARIABLE in environment:
        found[OPTIONS_VARIABLE] = json.dumps(options) if options else ""
    return {name: value for name, value in found.items() if value}


def options_in(environment: Mapping[str, str]) -> dict[str, Any]:
    """Return the user's options for fsspec. Raises ConfigError."""
    try:
        options = json.loads(environment.get(OPTIONS_VARIABLE) or "{}")
    except ValueError:
        options = None
    if not isinstance(options, dict):
        raise ConfigError(f"{OPTIONS_VARIABLE} is not a JSON object")
    return options


def _split_options(environment: Mapping[str, str]) -> tuple[dict[str, str], dict[str, Any]]:
    """Return the options that restic needs too, as variables, and the other options."""
    options, variables = options_in(environment), {}
    for part in (options, options.get("client_kwargs")):
        for option, name in _ACCESS_OPTIONS.items():
            if isinstance(part, dict) and isinstance(part.get(option), str):
                variables[name] = part.pop(option)
    return variables, {name: value for name, value in options.items() if value != {}}


def _profile_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the settings of the user's AWS profile. s3fs follows them, but restic would address Amazon."""
    home = environment.get("HOME")
    path = os.path.expanduser(environment.get("AWS_CONFIG_FILE") or (f"{home}/.aws/config" if home else ""))
    if not os.path.isfile(path):
        return {}
    try:
        from botocore.configloader import load_config  # type: ignore[import-untyped]
        from botocore.exceptions import BotoCoreError  # type: ignore[import-untyped]
    except ImportError:
        return {}  # the error about the missing package comes when the store is opened
    try:
        config = load_config(path)
    except BotoCoreError as error:
        raise ConfigError(f"{error}; correct or remove that file") from error
    profile = config["profiles"].get(environment.get("AWS_PROFILE") or "default", {})
    service = config.get("services", {}).get(profile.get("services"), {}).get("s3") or {}
    settings = {**profile, **service}
    names = ("endpoint_url", "ignore_configured_endpoint_urls", "region", "ca_bundle", *_CHECKSUMS)
    return {f"AWS_{name.upper()}": settings[name] for name in names if settings.get(name)}


def _authorities_in(environment: Mapping[str, str]) -> str:
    """Return the certificates in the files that the variables name. Notes and private keys are left out."""
    files = [(_BUNDLE, environment.get(_BUNDLE, ""))]
    files += [(_RESTIC_BUNDLES, path) for path in environment.get(_RESTIC_BUNDLES, "").split(",")]
    found = [one for name, path in files if path.strip() for one in _read_certificates(name, path.strip())]
    bundle = "".join(dict.fromkeys(found))
    if len(bundle) > _BUNDLE_BYTES_MAX:
        raise ConfigError(f"the certificates exceed {_BUNDLE_BYTES_MAX} bytes; give only the bucket's CA")
    return bundle


def _read_certificates(variable: str, path: str) -> list[str]:
    advice = "give the certificate of the bucket's CA in PEM format"
    try:
        bodies = _CERTIFICATE.findall(read_text(Path(path).expanduser(), bytes_max=4 * _BUNDLE_BYTES_MAX))
        found = [ssl.DER_cert_to_PEM_cert(base64.b64decode("".join(body.split()), validate=True)) for body in bodies]
        if not found:
            raise ConfigError(f"{path} contains no certificate")
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata="".join(found))
    except ConfigError as error:
        raise ConfigError(f"{variable}: {error}; {advice}") from error
    except (ValueError, ssl.SSLError) as error:
        raise ConfigError(f"{variable}: {path} contains a damaged certificate; {advice}") from error
    return found


# -- options of s3fs -------------------------------------------------------------------------------------------------


def place_environment(place: str, stored: Mapping[str, str], own: Mapping[str, str]) -> Mapping[str, str]:
    """Return the environment with which a process opens a place. Its ``own`` variables may describe another bucket, so
    they only tune the client if the place has stored variables."""
    if not stored:
        return own
    options = _split_options(own)[1] | options_in(stored)
    options |= {option: stored[name] for option, name in _CREDENTIALS.items() if name in stored}
    if endpoint := endpoint_in(stored, place):
        options["endpoint_url"] = endpoint
    checksums = {name: own[name] for name in _CHECKSUMS.values() if name in own}
    return {**checksums, **stored, OPTIONS_VARIABLE: json.dumps(options)}


def s3_defaults(url: str, environment: Mapping[str, str]) -> dict[str, Any]:
    """Return the client's options. Raises ImportError without the extra ``s3``, and ConfigError.

    AWS's newer checksums are off unless its variables turn them on, because stores such as Google's refuse them.
    """
    from botocore.config import Config  # type: ignore[import-untyped]

    client = {}
    if region := region_in(environment, url):
        client["region_name"] = region
    if authorities := environment.get(AUTHORITIES) or _authorities_in(environment):
        client["verify"] = _memory_file(authorities)
    known = [name for name in _CHECKSUMS if name in Config.OPTION_DEFAULTS]
    checksums = {name: environment.get(_CHECKSUMS[name], "when_required").lower() for name in known}
    limits = {"connect_timeout": 5, "read_timeout": 30, "retries": {"max_attempts": 2}}
    return {"client_kwargs": client, "config_kwargs": limits | checksums}


@functools.cache
def _memory_file(text: str) -> str:
    """Return the path of a file that lasts as long as this process. botocore takes certificates only from a path."""
    if sys.platform != "linux":  # certificates are no secret, so the file may stay until the system cleans up
        with tempfile.NamedTemporaryFile("w", prefix="quarterdeck-", suffix=".pem", delete=False) as named:
            named.write(text)
        return named.name
    descriptor = memfd_create("authorities")
    with open(descriptor, "w", closefd=False) as file:
        file.write(text)
    return f"/proc/self/fd/{descriptor}"


def with_content_md5(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return options with which every upload has a checksum. Object Lock requires one, and all stores know MD5."""
    from aiobotocore.session import AioSession  # type: ignore[import-untyped]

    others = dict(options)
    session = AioSession(profile=others.pop("profile", None))
    for operation in ("PutObject", "UploadPart"):
        session.register(f"before-call.s3.{operation}", _add_missing_checksum)
    session.register("before-call.s3.DeleteObjects", _add_content_md5)  # older stores accept no other checksum here
    return {**others, "session": session}


def _add_missing_checksum(params: dict[str, Any], **_: object) -> None:
    if not params["context"].get("checksum", {}).get("request_algorithm"):  # otherwise botocore adds another checksum
        _add_content_md5(params)


def _add_content_md5(params: dict[str, Any], **_: object) -> None:
    body = params["body"]
    digest = hashlib.md5(body if isinstance(body, bytes) else body.getvalue(), usedforsecurity=False).digest()
    params["headers"]["Content-MD5"] = base64.b64encode(digest).decode()
