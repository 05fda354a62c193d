"""The settings that all machines of a cluster share. The first machine chooses them, and the others take them when they
join.

To add a setting:

1. Add a field to :class:`ClusterSettings`. Its default is the behaviour of clusters that were created without it.
2. Choose its value for a new cluster in ``founding.choose_settings``.
3. Return its flags from :meth:`ClusterSettings.replica_flags` or :meth:`ClusterSettings.agent_flags`.
4. If a machine may be unable to follow it, say why in ``requirements.check_machine``.

Saving, joining and restoring need no change. A release that does not know the setting is refused when it joins.
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Any, Final, Self

from controlplane.base.errors import ConfigError

__all__ = ["NFTABLES", "PROXY_MODES", "RETIRED", "USERSPACE", "ClusterSettings"]

USERSPACE: Final = "userspace"
NFTABLES: Final = "nftables"
PROXY_MODES: Final = (USERSPACE, NFTABLES)
#: Protections that are always on now. Their stored values are ignored, but 0.9.0 needs them to turn these on.
RETIRED: Final = ("private_metrics", "strict_pods")


@dataclass(frozen=True, slots=True)
class ClusterSettings:
    """The shared settings, except the address ranges, which are fields of ``MachineSettings``.

    Attributes:
        proxy_mode: how agents forward connections to Services.
        accept_tokens: whether replicas accept the tokens of service accounts, which pods need to use the API.
    """

    proxy_mode: str = USERSPACE
    accept_tokens: bool = False

    def replica_flags(self) -> list[str]:
        """Return the flags that every replica gets."""
        # Unlike the userspace proxy, the kernel does not try another replica if one refuses a connection.
        delay = ["--shutdown-delay-ms", "3000"] if self.proxy_mode == NFTABLES else []
        return [*(["--accept-tokens"] if self.accept_tokens else []), *delay]

    def agent_flags(self) -> list[str]:
        """Return the flags that every agent gets."""
        return ["--proxy-mode", self.proxy_mode] if self.proxy_mode != USERSPACE else []

    def encode(self) -> dict[str, Any]:
        """Return the settings for JSON. Defaults are omitted, so that older releases can follow a cluster that uses no
        newer setting."""
        chosen = {one.name: value for one in fields(self) if (value := getattr(self, one.name)) != one.default}
        return chosen | dict.fromkeys(RETIRED, True)

    @classmethod
    def decode(cls, raw: object) -> Self:
        """Parse the result of :meth:`encode`. Raises ConfigError if this release does not know a setting or a value."""
        if not isinstance(raw, dict):
            raise ConfigError("the cluster's settings must be a JSON object")
        types = {one.name: type(one.default) for one in fields(cls)}
        settings = {name: value for name, value in raw.items() if name not in RETIRED}
        for name, value in settings.items():
            if type(value) is not types.get(name) or (name == "proxy_mode" and value not in PROXY_MODES):
                raise ConfigError(
                    f"the cluster has the setting {name}={value!r}, which this release does not know: install the "
                    "release that the cluster runs"
                )
        return cls(**settings)
