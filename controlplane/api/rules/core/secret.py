"""Rules for Secrets. No message quotes their data."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NoReturn

from controlplane.api.rules.core.config_map import validate_frozen_data
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.limits import MIB
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_config_key
from controlplane.kube.validation import immutable
from controlplane.pb.k8s.core_v1_pb2 import Secret

__all__ = ["default_secret", "secret_warnings", "validate_secret", "validate_secret_update"]

_TLS: Final = "kubernetes.io/tls"
_ACCOUNT: Final = "kubernetes.io/service-account.name"


def default_secret(secret: Secret) -> None:
    """Set the default type, and move the write-only ``stringData`` into ``data``, where it replaces existing values."""
    secret.type = secret.type or "Opaque"
    for key, text in secret.stringData.items():
        secret.data[key] = text.encode()
    secret.ClearField("stringData")


def validate_secret(secret: Secret, faults: FieldErrors) -> None:
    data = secret.data
    for key in data:
        faults.check(f"data[{key}]", key, check_config_key(key))
    if sum(map(len, data.values())) > MIB:
        faults.too_long("data", MIB)
    match secret.type:
        case "kubernetes.io/service-account-token":
            faults.present(f"metadata.annotations[{_ACCOUNT}]", secret.metadata.annotations.get(_ACCOUNT))
        case "kubernetes.io/dockercfg" | "kubernetes.io/dockerconfigjson":
            key = f".{secret.type.partition('/')[2]}"
            if faults.present(f"data[{key}]", key in data):
                faults.check(f"data[{key}]", "<secret contents redacted>", _check_json_object(data[key]))
        case "kubernetes.io/basic-auth" if "username" not in data and "password" not in data:
            faults.required("data[username]")
            faults.required("data[password]")
        case "kubernetes.io/ssh-auth":
            faults.present("data[ssh-privatekey]", data.get("ssh-privatekey"))
        case "kubernetes.io/tls":
            for key in ("tls.crt", "tls.key"):
                faults.present(f"data[{key}]", key in data)


def _check_json_object(text: bytes) -> str | None:
    try:
        value = parse_json(text.decode(errors="replace"), parse_constant=_refuse_constant)
    except ValueError:
        return "is not valid JSON"
    return None if value is None or isinstance(value, dict) else "must be a JSON object"


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(name)


def validate_secret_update(new: Secret, old: Secret, faults: FieldErrors) -> None:
    immutable("type", new.type, old.type, faults)
    validate_frozen_data(new, old, ("data",), faults)


def secret_warnings(secret: Secret, _old: Secret | None) -> Iterator[str]:
    if secret.type == _TLS:
        from controlplane.api.rules.core.key_pairs import check_key_pair

        if problem := check_key_pair(secret.data.get("tls.crt", b""), secret.data.get("tls.key", b"")):
            yield problem
