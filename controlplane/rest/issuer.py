"""OpenID Connect discovery of the issuer of service account tokens. Other programs use it to verify tokens without
asking the API."""

from __future__ import annotations

import json
from typing import Final

from aiohttp import web
from jwt.algorithms import RSAAlgorithm

from controlplane.api.access.gate import Access
from controlplane.api.access.token_keys import RS256
from controlplane.rest.request_parsing import REQUEST
from controlplane.transport.ports.http import json_response

__all__ = ["PATHS", "answer"]

_KEYS: Final = "/openid/v1/jwks"
PATHS: Final = tuple(path + end for path in ("/.well-known/openid-configuration", _KEYS) for end in ("", "/"))


async def answer(access: Access, request: web.Request) -> web.Response:
    """Answer a GET of one of :data:`PATHS`. Raises ApiError."""
    await access.check_user(request[REQUEST])
    if request.path.startswith(_KEYS):
        key = await access.tokens.keys.rsa_key()
        numbers = RSAAlgorithm.to_jwk(key.public_key, as_dict=True)
        jwk = {"use": "sig", "kty": "RSA", "kid": key.id, "alg": RS256, "n": numbers["n"], "e": numbers["e"]}
        body = json.dumps({"keys": [jwk]}).encode()
        return web.Response(body=body, headers={"Content-Type": "application/jwk-set+json"})
    return json_response(
        {
            "issuer": access.tokens.issuer,
            # The name of the issuer resolves only in pods, but every client reaches the address that it has used.
            "jwks_uri": f"{request.scheme}://{request.host}{_KEYS}",
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": [RS256],
        }
    )
