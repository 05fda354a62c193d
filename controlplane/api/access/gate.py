"""Authentication and authorization for the resource API. ``client_requests`` sends every request through here.

A service account token or bootstrap token identifies the caller; without a token, the client certificate does. Callers
with the permission to impersonate can act as another user through the ``Impersonate-*`` headers.

The list in ``authorizers`` then decides what the caller may do.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any, Final

from controlplane.api.access import bootstrap_tokens, impersonation
from controlplane.api.access.authorizers import AccessQuery, Authorizers
from controlplane.api.access.default_roles import OWN_GROUP
from controlplane.api.access.node_authorizer import NodeAuthorizer, node_of
from controlplane.api.access.node_restriction import why_restricted
from controlplane.api.access.permissions import AGE_S_MAX, Permissions
from controlplane.api.access.settings import AccessSettings
from controlplane.api.access.signers import signer_permissions
from controlplane.api.access.tokens import ServiceAccountTokens, unauthorized
from controlplane.api.kinds import ServedKinds
from controlplane.api.patches.manifests import applied
from controlplane.api.registry import Kind
from controlplane.api.request import AuthenticatedCaller, Request
from controlplane.api.rules.rbac import GROUP, RbacPolicy, Rule, parse_binding, parse_role
from controlplane.api.stored.objects import ObjectStore
from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.base.security.identity import ADMINS, Identity, IdentityKind
from controlplane.kube.calls import ResourceCalls
from controlplane.kube.encoding.originals import without_metadata
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.errors import ApiError, ErrorSubject, NotFoundError, UnavailableError
from controlplane.kube.users import AUTHENTICATED, USERS, Attributes, UserInfo, user_named
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.transport.authorization import deny, note_denied

__all__ = ["VERBS", "Access", "AuthenticatedCaller", "attributes_of", "forbidden", "named_in"]

#: Request metadata that identifies the caller in addition to the certificate.
_HEADERS: Final = frozenset({"authorization", "impersonate-user", "impersonate-group", "impersonate-uid"})
#: Maximum number of cached tokens; each takes about a kilobyte.
_TOKENS_MAX: Final = 4_096
#: Maximum number of missing permissions listed in the error when a role or binding is refused.
_SHOWN_MAX: Final = 10
#: Verb and subresource of each method of ``service``.
VERBS: Final = {
    "GET": ("get", ""),
    "LIST": ("list", ""),
    "WATCH": ("watch", ""),
    "POST": ("create", ""),
    "PUT": ("update", ""),
    "PUT status": ("update", "status"),
    "PATCH": ("patch", ""),
    "APPLY": ("patch", ""),
    "DELETE": ("delete", ""),
    "POST binding": ("create", "binding"),
    "POST eviction": ("create", "eviction"),
    "GET log": ("get", "log"),
    "POST exec": ("create", "exec"),
    "POST attach": ("create", "attach"),
    "POST portforward": ("create", "portforward"),
    "POST token": ("create", "token"),
}
_EVERYTHING: Final = (
    Rule(frozenset("*"), frozenset("*"), frozenset("*")),
    Rule(frozenset("*"), urls=("*",)),
)


#: The caller of a request without a certificate when certificates are not required. Everyone who can reach the port
#: then has full access.
_UNSECURED: Final = AuthenticatedCaller(UserInfo("system:unsecured", (ADMINS, AUTHENTICATED)), False, "")
_ANONYMOUS: Final = AuthenticatedCaller(UserInfo("system:anonymous", ("system:unauthenticated",)), True, "")
#: The only request that a role can allow without authentication. ``kubeadm join`` begins with it.
_CLUSTER_INFO: Final = Attributes("get", "", "configmaps", "", "kube-public", "cluster-info")


@lru_cache(maxsize=8_192)
def _certified(identity: Identity) -> AuthenticatedCaller:
    """Return the user that a certificate identifies."""
    if identity.kind is IdentityKind.USER:
        return AuthenticatedCaller(
            user_named(identity.name, identity.organizations), not identity.is_admin, str(identity)
        )
    # The authorizer of agents decides all calls of nodes, so roles do not limit them.
    user = UserInfo(identity.common_name, (*identity.organizations, AUTHENTICATED))
    return AuthenticatedCaller(user, identity.kind is not IdentityKind.NODE, str(identity))


@lru_cache(maxsize=8_192)
def _certified_exactly(identity: Identity) -> AuthenticatedCaller:
    """Return the user that a certificate identifies, with only the groups that Kubernetes would give it."""
    caller = _certified(identity)
    return caller._replace(
        user=UserInfo(caller.user.name, tuple(dict.fromkeys((*identity.organizations, AUTHENTICATED))))
    )


def _token(header: str) -> str:
    """Return the bearer token of an Authorization header, or an empty string."""
    scheme, _, token = header.partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


class Access:
    """Authenticates callers and decides whether they may make a request.

    Args:
        certificates: whether every caller must present a certificate or a token. If false, callers with neither may do
            everything.
    """

    def __init__(
        self,
        calls: ResourceCalls,
        store: ObjectStore,
        kinds: ServedKinds,
        clock: Clock,
        tokens: ServiceAccountTokens,
        *,
        certificates: bool = False,
        settings: AccessSettings | None = None,
    ) -> None:
        self._settings = settings = settings or AccessSettings()
        self._certified = _certified if settings.implied_groups else _certified_exactly
        self._store = store
        self._kinds = kinds
        self._clock = clock
        self.certificates = certificates
        self._permissions = Permissions(store.kv, clock, always_allow="AlwaysAllow" in settings.modes)
        self.nodes = NodeAuthorizer(store, kinds)
        self._authorizers = Authorizers(calls, self.nodes, self._permissions, settings.modes)
        self.tokens = tokens
        #: Token -> its caller, and the time until which the token counts as valid without another check.
        self._good: dict[str, tuple[AuthenticatedCaller, float]] = {}

    async def check_agent(self, request: Request, method: str, message: Any) -> None:
        """If the certificate is an agent's, check its call, even if the headers name another user. ``method`` is a key
        of ``VERBS``. Raises StatusError: PermissionDenied."""
        if (identity := request.identity) is not None and identity.kind is IdentityKind.NODE:
            query = AccessQuery(self._certified(identity).user, request.operation, False, (identity, method, message))
            if not (decision := await self._authorizers.decide(query)).is_allowed:
                deny(identity, method, decision.reason)

    async def check(self, request: Request, asked: Iterable[Attributes], *, local: bool = False) -> None:
        """Authenticate the caller of a request, and check that the caller may do everything in ``asked``.

        With ``local``, the decision must not need a quorum.

        Raises:
            ApiError: Unauthorized; Forbidden, with the message that Kubernetes gives; or the permissions cannot be
                read.
        """
        identity = request.identity
        if not _HEADERS.isdisjoint(dict(request.headers)):
            request.caller = caller = await self.caller(request)
        elif identity is None and request.operation == _CLUSTER_INFO and await self._is_public(_CLUSTER_INFO):
            request.caller = _ANONYMOUS
            return
        else:
            request.caller = caller = self._plain(None) if identity is None else self._certified(identity)
        if not caller.limited:
            return
        await self._permissions.ensure_recent(local=local)
        if self._permissions.policy.may_everything(caller.user) or self._permissions.always_allow:
            request.caller = AuthenticatedCaller(caller.user, False, caller.record)
            return
        for attributes in asked:
            if not (await self._authorizers.decide(AccessQuery(caller.user, attributes, local))).is_allowed:
                what = attributes.url or attributes.path
                note_denied("user", str(caller), attributes.verb, f"cannot {attributes.verb} {what}")
                raise forbidden(caller.user, attributes)

    async def check_again(
        self, request: Request, asked: Sequence[Attributes], allowing: RbacPolicy | None
    ) -> RbacPolicy | None:
        """Check an open watch as :meth:`check` does. Returns the roles if they allow it. With that result as
        ``allowing``, the next call is quick unless the roles or the caller have changed."""
        await self._permissions.ensure_recent(local=True)
        if allowing is self._permissions.policy:
            user = request.caller.user
            if _HEADERS.isdisjoint(dict(request.headers)) or (await self.caller(request)).user == user:
                return allowing
        await self.check(request, asked, local=True)
        policy = self._permissions.policy
        return policy if all(policy.why(request.caller.user, one) for one in asked) else None

    async def _is_public(self, attributes: Attributes) -> bool:
        """Return whether a role allows this to everybody. Strangers cannot cause more than one refresh a second."""
        await self._permissions.ensure_recent(local=True)
        return bool(self._permissions.why(_ANONYMOUS.user, attributes))

    async def check_discovery(self, request: Request) -> None:
        """Check a request for discovery or schemas, without a quorum. Raises as :meth:`check`, but a caller without
        credentials gets Forbidden, unless a role allows the path to everybody."""
        if request.identity is None and self.certificates and _HEADERS.isdisjoint(dict(request.headers)):
            if not await self._is_public(request.operation):
                top, _, rest = request.operation.url.strip("/").partition("/")  # name the path as a role would
                raise forbidden(_ANONYMOUS.user, request.operation._replace(url=f"/{top}/*" if rest else f"/{top}"))
        else:
            await self.check(request, (request.operation,), local=True)

    async def check_user(self, request: Request) -> None:
        """Check the operation of a request that only users and service accounts may make. Raises as :meth:`check`."""
        if request.identity is not None and request.identity.kind is not IdentityKind.USER:
            raise forbidden(self._certified(request.identity).user, request.operation)
        await self.check(request, (request.operation,))

    async def may_everything(self, identity: Identity, *, local: bool) -> bool:
        """Return whether a user may do everything. With ``local``, the answer must not need a quorum."""
        try:
            await self._permissions.ensure_recent(local=local)
        except UnavailableError:  # without a quorum, permissions cannot change either
            await self._permissions.ensure_recent(local=True)
        user = self._certified(identity).user
        return self._permissions.policy.may_everything(user) or self._permissions.always_allow

    async def may_get(self, identity: Identity, resource: str) -> bool:
        """Return whether a user's roles allow ``get`` for a resource of ``OWN_GROUP``. This needs no quorum."""
        await self._permissions.ensure_recent(local=True)
        return bool(self._permissions.why(self._certified(identity).user, Attributes("get", OWN_GROUP, resource)))

    async def caller(self, request: Request) -> AuthenticatedCaller:
        """Return the caller of a request, after impersonation.

        Raises:
            ApiError: Unauthorized, or Forbidden if the caller may not impersonate the requested user.
        """
        caller = await self.authenticated(request)
        headers = [pair for pair in request.headers if pair[0].startswith(impersonation.PREFIX)]
        return await self._impersonated(caller, headers) if headers else caller

    async def flow_user(self, request: Request) -> UserInfo:
        """Return the user for whom flow control counts a request. A caller who cannot be authenticated counts as
        anonymous; the request is refused when it is authorized."""
        if not request.headers:
            return self.holder_of(request.identity)
        try:
            return (await self.caller(request)).user
        except ApiError:
            return _ANONYMOUS.user

    def holder_of(self, identity: Identity | None) -> UserInfo:
        """Return the user of a caller that has no token: the holder of its certificate, if it has one."""
        if identity is not None:
            return self._certified(identity).user
        return (_ANONYMOUS if self.certificates else _UNSECURED).user

    async def authenticated(self, request: Request) -> AuthenticatedCaller:
        """Return the authenticated caller of a request, without impersonation. Raises ApiError: Unauthorized."""
        identity = request.identity
        token = next((_token(value) for name, value in request.headers if name == "authorization"), "")
        # Ignore a token from another issuer if a certificate identifies the caller or no identification is required.
        if token and (self.tokens.has_own_issuer(token) or (identity is None and self.certificates)):
            return await self._holder(token)
        return self._plain(identity)

    def _plain(self, identity: Identity | None) -> AuthenticatedCaller:
        """Return the caller of a request without a token, identified by the certificate alone."""
        if identity is not None:
            return self._certified(identity)
        if not self.certificates:
            return _UNSECURED
        if not self._settings.anonymous:
            raise unauthorized()
        return _ANONYMOUS

    async def user_of_token(self, token: str, audiences: Sequence[str] = ()) -> tuple[UserInfo, list[str]]:
        """Return the user of a static token or a service account token, as ``ServiceAccountTokens.user_of`` does."""
        user = self._settings.static_tokens.get(token)
        own = [one for one in self.tokens.audiences if not audiences or one in audiences]
        return (user, own) if user is not None and own else await self.tokens.user_of(token, audiences)

    async def _holder(self, token: str) -> AuthenticatedCaller:
        now_s = self._clock.monotonic()
        known = self._good.get(token)
        if known is not None and now_s < known[1]:
            return known[0]
        if bootstrap_tokens.is_bootstrap_token(token) and token not in self._settings.static_tokens:
            user = await self._bootstrapper(token)
        else:
            user, _ = await self.user_of_token(token)
        if len(self._good) >= _TOKENS_MAX:
            self._good.clear()
        caller = AuthenticatedCaller(user, True, f"user {user.name}")
        self._good[token] = (caller, now_s + AGE_S_MAX)
        return caller

    async def _bootstrapper(self, token: str) -> UserInfo:
        """Return the holder of a bootstrap token. Raises ApiError: Unauthorized."""
        name, secrets = bootstrap_tokens.secret_name(token), self._kinds.of_resource("secrets")
        # Strangers must not cause reads with a quorum. A kubelet retries if this replica lags.
        stored = await self._store.get(secrets, bootstrap_tokens.NAMESPACE, name, serializable=True)
        known = (
            bootstrap_tokens.BootstrapToken.read(stored.message(), self.tokens.keys.revocations()) if stored else None
        )
        if known is None or (user := known.user_of(token, self._clock.wall_ms())) is None:
            raise unauthorized()
        return user

    async def _impersonated(
        self, caller: AuthenticatedCaller, headers: Iterable[tuple[str, str]]
    ) -> AuthenticatedCaller:
        wanted = impersonation.requested_user(headers)
        for one in impersonation.permissions(wanted):
            if not await self.why(caller.user, one):
                note_denied("user", str(caller), "impersonate", f"cannot be {one.name}")
                raise forbidden(caller.user, one)
        user = replace(wanted, groups=user_named(wanted.name, wanted.groups).groups)
        if not self._settings.implied_groups:
            user = replace(user, groups=tuple(group for group in user.groups if group != USERS))
        return AuthenticatedCaller(
            user, ADMINS not in user.groups, f"{user.name} (asked by {caller.record or caller.user.name})"
        )

    async def why(self, user: UserInfo, attributes: Attributes, *, local: bool = False) -> str:
        """Return the reason why the user may do this, or an empty string if nothing allows it.

        Raises:
            ApiError: the permissions cannot be read.
        """
        decision = await self._authorizers.decide(AccessQuery(user, attributes, local))
        return decision.reason if decision.is_allowed else ""

    def reason(self, user: UserInfo, attributes: Attributes) -> str:
        """Return the role that allows this, for the audit record. This does not refresh the cached permissions."""
        return self._permissions.why(user, attributes)

    async def rules(self, user: UserInfo, namespace: str) -> list[Rule]:
        """Return all rules that apply to a user in a namespace."""
        await self._permissions.refresh(anew=True)
        if ADMINS in user.groups or self._permissions.always_allow:
            return list(_EVERYTHING)
        return self._permissions.policy.rules_of(user, namespace)

    # -- authorization of writes -------------------------------------------------------------------------------------

    async def admit(self, request: Request, kind: Kind, new: Any, old: Any) -> None:
        """Check that the caller of a request may write ``new`` in place of ``old``.

        ``old`` is None for a new object.

        Raises:
            ApiError: Forbidden. An apply would create an object that the caller may not create, or a role or
                binding would grant permissions that the caller does not have.
        """
        caller = request.caller
        if old is None and kind.qualified == "pods" and (node := node_of(caller.user)):
            await self._check_owner(node, new)
        if not caller.limited:
            return
        if old is None and request.operation.verb != "create":
            attributes = attributes_of(kind, "create", new.metadata.namespace, new.metadata.name)
            if not await self.why(caller.user, attributes):
                raise forbidden(caller.user, attributes)
        grants_more = kind.group == GROUP and (old is None or _grants(old) != _grants(new))
        if grants_more and self._escalation(caller.user, kind, new) is not None:
            await self._permissions.refresh(anew=True)
            if (error := self._escalation(caller.user, kind, new)) is not None:
                raise error

    async def _check_owner(self, node: str, mirror: Any) -> None:
        """Raise ApiError unless the owner of a node's mirror pod has the uid of the present Node."""
        uid = (await self._store.require(self._kinds.of_resource("nodes"), "", node)).message().metadata.uid
        if any(owner.uid != uid for owner in mirror.metadata.ownerReferences):
            raise _refused("pods", mirror.metadata.name, f'the owner must have the uid of node "{node}", {uid}')

    def restrict_node(self, request: Request, kind: Kind, new: Any, old: Any) -> None:
        """Raise ApiError (Forbidden) if a node's write exceeds its node, whatever its roles. See :meth:`admit`."""
        caller = request.caller
        if (node := node_of(caller.user)) and (problem := why_restricted(node, kind, new, old)):
            note_denied("kubelet", str(caller), request.operation.verb, problem)
            raise _refused(kind.qualified, new.metadata.name, problem)

    async def restrict_certificate_request(self, request: Request, kind: Kind, new: Any) -> None:
        """Raise ApiError (Forbidden) if a kubelet's new PodCertificateRequest does not match a pod of its node."""
        caller = request.caller
        if (
            caller.limited
            and (node := node_of(caller.user))
            and (why := await self.nodes.why_no_certificate(node, new))
        ):
            note_denied("kubelet", str(caller), request.operation.verb, why)
            raise _refused(kind.qualified, new.metadata.name, why)

    async def check_signer(self, request: Request, kind: Kind, new: Any, old: Any, verb: str) -> None:
        """Raise ApiError (Forbidden) if a write needs the permission ``verb`` for a signer, and the caller lacks it."""
        user = request.caller.user
        for signer, domain in signer_permissions(kind, new, old) if request.caller.limited else ():
            if signer.verb == verb and not await self.why(user, signer) and not await self.why(user, domain):
                problem = f'user not permitted to {verb} for signerName "{signer.name}"'
                raise _refused(kind.qualified, new.metadata.name, problem)

    def _escalation(self, user: UserInfo, kind: Kind, obj: Any) -> ApiError | None:
        """Return an error if a role or binding grants permissions that the user does not have, or names a missing
        role."""
        policy, meta = self._permissions.policy, obj.metadata
        fields = fields_of(obj)
        if kind.resource.endswith("roles"):
            role = parse_role(meta.namespace, meta.name, {}, fields)
            rules: tuple[Rule, ...] | None = _EVERYTHING if role.selectors is not None else role.rules
            may = Attributes("escalate", GROUP, kind.resource, "", meta.namespace, meta.name)
        else:
            binding = parse_binding(meta.namespace, meta.name, fields)
            resource = "roles" if binding.role_kind == "Role" else "clusterroles"
            may = Attributes("bind", GROUP, resource, "", meta.namespace, binding.role)
            rules = policy.rules_of_role(*binding.role_key)
            if rules is None and not policy.why(user, may):
                text, subject = (
                    f'{resource}.{GROUP} "{binding.role}" not found',
                    ErrorSubject(resource, binding.role, GROUP),
                )
                return NotFoundError(Code.NOT_FOUND, text, reason="NotFound", subject=subject)
        if policy.why(user, may):
            return None
        try:
            lacking = policy.lacking(user, meta.namespace, rules or ())
        except ValueError as error:
            return _refused(kind.qualified, meta.name, str(error))
        if not lacking:
            return None
        groups = " ".join(f'"{group}"' for group in user.groups)
        shown = "\n".join(_shown(rule) for rule in lacking[:_SHOWN_MAX])
        more = f"\n... and {len(lacking) - _SHOWN_MAX} more" if len(lacking) > _SHOWN_MAX else ""
        text = f'user "{user.name}" (groups=[{groups}]) is attempting to grant RBAC permissions not currently held:'
        return _refused(kind.qualified, meta.name, f"{text}\n{shown}{more}")

    # -- attributes of requests --------------------------------------------------------------------------------------

    def attributes(self, method: str, request: Any) -> Iterator[Attributes]:
        """Yield the verb and resource of each operation that a request performs."""
        verb, part = VERBS[method]
        if isinstance(request, api_pb2.BindRequest):
            for binding in request.bindings:
                yield Attributes("create", "", "pods", "binding", binding.namespace, binding.name)
        elif isinstance(request, api_pb2.CreateTokenRequest):
            yield Attributes(verb, "", "serviceaccounts", part, request.namespace, request.service_account)
        elif isinstance(request, api_pb2.ApplyRequest):
            manifest = applied(request.manifest, request.default_namespace, self._kinds.of_manifest)
            meta = manifest.message.metadata
            yield attributes_of(manifest.kind, verb, meta.namespace, meta.name)
        elif hasattr(request, "object"):
            kind, obj = self._kinds.of_object(request.object)
            yield attributes_of(kind, verb, obj.metadata.namespace, "" if verb == "create" else obj.metadata.name, part)
        elif hasattr(request, "pod"):
            yield Attributes(verb, "", "pods", part, request.namespace, request.pod)
        elif isinstance(request, api_pb2.UsageRequest):
            yield Attributes("list", "metrics.k8s.io", "nodes")
        elif not isinstance(request, api_pb2.KindsRequest):  # every caller may list the kinds
            name = getattr(request, "name", "") or named_in(getattr(request, "field_selector", ""))
            # only eviction requests have no resource field
            kind = self._kinds.of_resource(getattr(request, "resource", "pods"))
            yield attributes_of(kind, verb, request.namespace, name, part or getattr(request, "subresource", ""))


def attributes_of(kind: Kind, verb: str, namespace: str, name: str, subresource: str = "") -> Attributes:
    """Return the attributes for a verb on an object of a kind.

    As in Kubernetes, a Namespace object counts as part of the namespace with its own name. For other cluster-scoped
    kinds, the namespace of the request is ignored.
    """
    if not kind.namespaced:
        namespace = name if kind.qualified == "namespaces" else ""
    return Attributes(verb, kind.group, kind.resource, subresource, namespace, name)


def named_in(field_selector: str, field: str = "metadata.name") -> str:
    """Return the name that a field selector requires in a field, or an empty string."""
    for term in field_selector.split(","):
        path, _, name = term.partition("=")
        if path.strip() == field and name:
            return name.removeprefix("=").strip()
    return ""


# -- error messages in the format of Kubernetes -----------------------------------------------------------------------


def forbidden(user: UserInfo, attributes: Attributes) -> ApiError:
    """Build the error for a user who may not do this."""
    verb, group, resource = attributes.verb, attributes.group, attributes.resource
    if attributes.url:
        text = f'forbidden: User "{user.name}" cannot {verb} path "{attributes.url}"'
        return ApiError(Code.PERMISSION_DENIED, text, reason="Forbidden")
    where = f'in the namespace "{attributes.namespace}"' if attributes.namespace else "at the cluster scope"
    text = f'User "{user.name}" cannot {verb} resource "{attributes.path}" in API group "{group}" {where}'
    return _refused(f"{resource}.{group}" if group else resource, attributes.name, text)


def _refused(resource: str, name: str, why: str) -> ApiError:
    subject = f'{resource} "{name}"' if name else resource
    return ApiError(Code.PERMISSION_DENIED, f"{subject} is forbidden: {why}", reason="Forbidden")


def _grants(obj: Any) -> tuple[Any, dict[str, str]]:
    """Return everything in a stored role or binding that affects permissions.

    This includes labels, because aggregated ClusterRoles select other ClusterRoles by label.
    """
    return without_metadata(obj), dict(obj.metadata.labels)


def _shown(rule: Rule) -> str:
    """Format a rule as Kubernetes does: ``{APIGroups:[""], Resources:["pods"], Verbs:["get"]}``."""
    listed = {"APIGroups": rule.groups, "Resources": rule.resources, "ResourceNames": rule.names,
              "NonResourceURLs": rule.urls, "Verbs": rule.verbs}  # fmt: skip
    quoted = {name: " ".join(f'"{one}"' for one in sorted(values)) for name, values in listed.items() if values}
    return f"{{{', '.join(f'{name}:[{values}]' for name, values in quoted.items())}}}"
