"""Service account tokens. The holder of a token acts as that service account until the token expires.

Tokens are JSON Web Tokens with the claims that Kubernetes uses; ``token_keys`` describes their signatures. Deleting a
service account invalidates its tokens. Deleting the pod, node or Secret that a token is bound to invalidates that
token. A pod's token also names the pod's node, but is not bound to the node.
"""

from __future__ import annotations

import base64
import hmac
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from controlplane.api.access.token_keys import LIFE_S_MAX, SigningKeys
from controlplane.api.registry import kind_of_resource
from controlplane.api.request import Request
from controlplane.api.stored.objects import ObjectStore
from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.rand import Rand, new_uuid
from controlplane.kube.errors import ApiError, ConflictError, ErrorSubject, bad_request
from controlplane.kube.names import check_path_segment
from controlplane.kube.users import UserInfo, user_name, user_named
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta

__all__ = ["ISSUER", "LIFE_S", "LIFE_S_MIN", "ServiceAccountTokens", "unauthorized"]

#: The usual issuer of the tokens, and their default audience: this API.
ISSUER: Final = "https://kubernetes.default.svc.cluster.local"

#: The lifetime of tokens in Secrets. They become invalid when their Secret is deleted.
_LASTING_S: Final = 100 * 365 * 86_400
#: The default and the minimum lifetime of other tokens.
LIFE_S: Final = 3_600
LIFE_S_MIN: Final = 600
#: Maximum clock skew: the clock of the replica that issued a token may be this far ahead of ours.
_SKEW_S: Final = 60


def unauthorized() -> ApiError:
    """Build the error for a caller who cannot be authenticated.

    It gives no reason to the caller; reasons belong in the log.
    """
    return ApiError(Code.UNAUTHENTICATED, "Unauthorized", reason="Unauthorized")


class ServiceAccountTokens:
    """Issues and verifies service account tokens. ``audiences`` are the names of this API; by default, the issuer."""

    def __init__(
        self, store: ObjectStore, clock: Clock, rand: Rand, issuer: str = ISSUER, audiences: Sequence[str] = ()
    ) -> None:
        self.issuer = issuer
        self.audiences = list(audiences or (issuer,))
        self._store = store
        self._clock = clock
        self._rand = rand
        #: Gets a client's request with the namespace and the name of the account. Raises ApiError to refuse the token.
        self.before_handing_out: Callable[[Request, str, str], Awaitable[None]] | None = None
        self.keys = SigningKeys(store)
        self._accounts, self._secrets = kind_of_resource("serviceaccounts"), kind_of_resource("secrets")
        #: The kinds of the objects that a token can be bound to, by the names of their claims.
        self._holders = {"pod": kind_of_resource("pods"), "node": kind_of_resource("nodes"), "secret": self._secrets}

    def now_s(self) -> int:
        return self._clock.wall_ms() // 1000

    async def account_uid(self, namespace: str, name: str) -> str:
        """Return the uid of a service account. Raises ApiError if there is no such account."""
        return str((await self._store.require(self._accounts, namespace, name)).message().metadata.uid)

    async def issue(self, namespace: str, name: str, spec: Mapping[str, Any]) -> tuple[str, int]:
        """Issue a token for a service account according to the spec of a TokenRequest.

        Return the token and its expiration time (seconds since 1970).

        Raises:
            ApiError: the service account does not exist, or the spec is invalid.
        """
        account = (await self._store.require(self._accounts, namespace, name)).message()
        audiences, life_s = spec.get("audiences") or self.audiences, spec.get("expirationSeconds") or LIFE_S
        if not LIFE_S_MIN <= life_s <= LIFE_S_MAX:
            text = f"must be between {LIFE_S_MIN} and {LIFE_S_MAX} seconds"
            raise bad_request(f"spec.expirationSeconds: Invalid value: {life_s}: {text}")
        bound = spec.get("boundObjectRef")
        own = {} if bound is None else await self._bound(namespace, name, bound)
        now_s = self.now_s()
        return await self._signed(account.metadata, own, audiences, life_s), now_s + life_s

    async def issue_for_secret(self, account: ObjectMeta, secret: str) -> str:
        """Issue a token that is valid as long as the given Secret in the account's namespace contains it.

        Raises ApiError.
        """
        return await self._signed(account, {"secret": {"name": secret}}, self.audiences, _LASTING_S)

    async def _signed(self, account: ObjectMeta, own: Mapping[str, Any], audiences: list[str], life_s: int) -> str:
        """Create a signed token. ``own`` names the object that the token is bound to."""
        now_s = self.now_s()
        holder = {"namespace": account.namespace, "serviceaccount": {"name": account.name, "uid": account.uid}}
        claims = {
            "iss": self.issuer, "sub": user_name(account.namespace, account.name), "aud": audiences, "iat": now_s,
            "nbf": now_s, "exp": now_s + life_s, "jti": new_uuid(self._rand),
            "kubernetes.io": {**holder, **own},
        }  # fmt: skip
        return (await self.keys.rsa_key()).sign(claims)

    async def _bound(self, namespace: str, account: str, bound: Mapping[str, str]) -> dict[str, dict[str, str]]:
        """Return the claims that name the object of a ``boundObjectRef``, and the node of a pod."""
        claim, name = bound.get("kind", "").lower(), bound.get("name", "")
        kind, group = self._holders.get(claim), bound.get("apiVersion", "").rpartition("/")[0]
        if kind is None or kind.kind != bound["kind"] or group or check_path_segment(name):
            raise bad_request("spec.boundObjectRef: Unsupported value: must name a Pod, a Node or a Secret")
        holder = (await self._store.require(kind, namespace if kind.namespaced else "", name)).message()
        if claim == "pod" and (holder.spec.serviceAccountName or "default") != account:
            raise bad_request(f"spec.boundObjectRef: Invalid value: the pod's service account is not {account!r}")
        if bound.get("uid") not in (None, "", holder.metadata.uid):
            text = (
                f'Operation cannot be fulfilled on {kind.kind} "{name}": the object with that name has a different uid'
            )
            raise ConflictError(Code.ABORTED, text, reason="Conflict", subject=ErrorSubject(kind.kind, name))
        claims = {claim: {"name": name, "uid": holder.metadata.uid}}
        if claim == "pod" and (node_name := holder.spec.nodeName):
            # The read of the pod has brought this replica up to date.
            node = await self._store.get(self._holders["node"], "", node_name, serializable=True)
            claims["node"] = {"name": node_name} | ({} if node is None else {"uid": node.message().metadata.uid})
        return claims

    async def user_of(self, token: str, audiences: Sequence[str] = ()) -> tuple[UserInfo, list[str]]:
        """Verify a token. Return its user, and which of ``audiences`` (default: this API's) it is valid for.

        Raises:
            ApiError: the token is invalid or has expired (Unauthorized), or the store does not answer.
        """
        if (claims := await self.keys.verified_claims(token)) is None:
            raise unauthorized()
        valid_for = set(claims["aud"])
        asked_for = [one for one in audiences or self.audiences if one in valid_for]
        now_s = self._clock.wall_ms() / 1000
        if not claims["nbf"] - _SKEW_S <= now_s < claims["exp"] or not asked_for:
            raise unauthorized()
        own, extra = claims["kubernetes.io"], {"authentication.kubernetes.io/credential-id": (f"JTI={claims['jti']}",)}
        namespace, account = own["namespace"], own["serviceaccount"]
        bound = {claim: own[claim] for claim in self._holders if "uid" in own.get(claim, ())}
        if "pod" in bound:
            bound.pop("node", None)
        for kind, one in ((self._accounts, account), *((self._holders[claim], one) for claim, one in bound.items())):
            stored = await self._store.get(kind, namespace if kind.namespaced else "", one["name"])
            if stored is None or stored.message().metadata.uid != one["uid"]:
                raise unauthorized()
        # The claim of a token that a Secret contains has no uid.
        if "secret" in own and "secret" not in bound and not await self._holds(namespace, own["secret"]["name"], token):
            raise unauthorized()
        for claim in ("pod", "node"):
            extra |= {
                f"authentication.kubernetes.io/{claim}-{key}": (text,) for key, text in own.get(claim, {}).items()
            }
        return replace(user_named(claims["sub"]), uid=account["uid"], extra=extra), asked_for

    def has_own_issuer(self, token: str) -> bool:
        """Return whether a token names this API as its issuer. This does not verify the signature.

        Only the claims are read, so a damaged token of this API is refused, and not ignored like one of another issuer.
        """
        part = token.partition(".")[2].partition(".")[0]
        try:
            claims = parse_json(base64.urlsafe_b64decode(part + "=="))
        except ValueError:
            return False
        return isinstance(claims, dict) and claims.get("iss") == self.issuer

    async def _holds(self, namespace: str, name: str, token: str) -> bool:
        """Return whether a Secret contains this token."""
        secret = await self._store.get(self._secrets, namespace, name)
        return secret is not None and hmac.compare_digest(secret.message().data.get("token", b""), token.encode())
