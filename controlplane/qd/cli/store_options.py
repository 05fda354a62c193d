"""The options with the credentials for an etcd, which ``qd server`` and ``qd store move`` share."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import click

from controlplane.base.errors import ConfigError
from controlplane.external_etcd.config import PASSWORD_VARIABLE, SCHEME, StoreConfig, read_password
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import EtcdAccess

CREDENTIALS: Final = {
    "store-ca": "CA certificate of that etcd (PEM); turns TLS on.",
    "store-cert": "Client certificate for that etcd.",
    "store-key": "Private key of --store-cert.",
    "store-user": "User name for that etcd.",
    "store-password-file": f"File with the user's password; or set the variable {PASSWORD_VARIABLE}.",
}


def etcd_options[F: Callable[..., Any]](function: F) -> F:
    for name, text in reversed(CREDENTIALS.items()):
        function = click.option(f"--{name}", metavar="NAME" if name == "store-user" else "FILE", help=text)(function)
    return function


def access_of(options: Mapping[str, Any]) -> EtcdAccess | None:
    """Read the files that the options name. Return None for the built-in store. Raises ConfigError."""
    given = {name.removeprefix("store_"): value for name, value in options.items() if value}
    if (address := given.pop("store", "embedded")) == "embedded":
        if given:
            raise ConfigError("the options --store-* are for an etcd: also give its address, etcd://HOST:PORT")
        return None
    user = given.pop("user", "")
    files = {name: Path(value) for name, value in given.items()}
    password = read_password(files.get("password_file")) if user or "password_file" in files else ""
    store = StoreConfig.parse(
        address, ca=files.get("ca"), cert=files.get("cert"), key=files.get("key"), user=user, password=password
    )
    store.tls_context()
    return store.access()


def changed_access(saved: EtcdAccess | None, options: Mapping[str, Any]) -> EtcdAccess | None:
    """Like :func:`access_of`, but keep the saved values that the options omit. An empty option removes its value."""
    if saved is None:
        return access_of(options)
    access = access_of({"store": SCHEME + ",".join(saved.endpoints), **options})
    if access is None:
        return None
    if "store_ca" not in options:
        access.ca = saved.ca
    if "store_cert" not in options and access.ca:
        access.cert = saved.cert
        access.key = saved.key
    if "store_user" not in options:
        access.user = saved.user
        access.password = saved.password
    return access
