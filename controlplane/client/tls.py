"""TLS functions of ``controlplane.transport`` for agents, chaos tests and commands, which may import only the client
package."""

from __future__ import annotations

from controlplane.base.identity import Identity, IdentityKind
from controlplane.transport.channel import Credentials, credentials_now, new_channel
from controlplane.transport.tls import Reloader, TlsFiles, auth_context_of, caller_of, identity_in, warn_if_open

__all__ = ["Credentials", "Identity", "IdentityKind", "Reloader", "TlsFiles", "auth_context_of", "caller_of",
           "credentials_now", "identity_in", "new_channel", "warn_if_open"]  # fmt: skip
