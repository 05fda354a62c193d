"""Notices when somebody else than its owner gets access to a local cluster, which turns default Pod Security on.

Every way in is recorded before it works: a certificate in the folder, a binding, an approved signing request, or a
token. Credentials that were made elsewhere or by an earlier release are recorded before their first write or
connection to a pod is checked. The owner's pods and nodes are not newcomers, and neither are users whom the owner
impersonates.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any, Final

from controlplane.api.access.gate import Access
from controlplane.api.access.node_authorizer import node_of
from controlplane.api.access.tokens import unauthorized
from controlplane.api.admission.step import Write
from controlplane.api.registry import Kind, kind_of_resource
from controlplane.api.request import Request
from controlplane.api.rules.rbac import parse_binding
from controlplane.api.stored.listing import list_page
from controlplane.api.stored.objects import ObjectStore, Stored
from controlplane.base.errors import Code
from controlplane.base.security.identity import ADMINS, MEMBERS
from controlplane.base.security.sharing import OWNER_ONLY_LABEL, OWNERS_PROGRAMS, Sharing
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.errors import ApiError
from controlplane.kube.users import UserInfo, service_account

__all__ = ["GRANTING", "Newcomers", "access_given_by"]

_log = logging.getLogger("quarterdeck.api")

#: The kinds whose objects can give somebody access.
GRANTING: Final = tuple(
    map(kind_of_resource, ("rolebindings", "clusterrolebindings", "certificatesigningrequests", "secrets"))
)
_ACCOUNTS: Final = kind_of_resource("serviceaccounts")
_OWNER: Final = "admin"
#: Subjects with these prefixes are parts of the cluster, or groups that only callers with credentials are in.
_BUILT_IN: Final = ("system:", "quarterdeck:")
_POD_OF_TOKEN: Final = "authentication.kubernetes.io/pod-name"  # noqa: S105 - the name of a claim
_CONSEQUENCE: Final = "from now on, namespaces without a Pod Security label enforce baseline, which refuses image: host"


def access_given_by(kind: Kind, obj: Any) -> str:
    """Say how an object of a kind in ``GRANTING`` gives somebody else access. Empty: it gives none."""
    meta = obj.metadata
    if kind.resource == "secrets":
        is_token = obj.type == "kubernetes.io/service-account-token"
        return f"the Secret {meta.namespace}/{meta.name} holds a token" if is_token else ""
    if kind.resource == "certificatesigningrequests":
        is_approved = any(one.type == "Approved" for one in obj.status.conditions)
        is_for_user = obj.spec.signerName == "kubernetes.io/kube-apiserver-client"
        return f"the CertificateSigningRequest {meta.name} is approved" if is_approved and is_for_user else ""
    for subject_kind, name in parse_binding(meta.namespace, meta.name, fields_of(obj)).subjects:
        is_owners = subject_kind == "User" and name in (_OWNER, *OWNERS_PROGRAMS)
        if not is_owners and not name.startswith(_BUILT_IN):
            return f"the {kind.kind} {meta.name} names the {subject_kind.lower()} {name}"
    return ""


class Newcomers:
    """Watches the access to one cluster. Without ``local_folder``, the cluster is shared from its start.

    The methods raise ApiError if they cannot write their record, so that the access is not given.
    """

    def __init__(self, store: ObjectStore, access: Access, local_folder: Path | None) -> None:
        self._store = store
        self._access = access
        #: None once the cluster is known to be shared.
        self._sharing = None if local_folder is None else Sharing(local_folder)

    def is_shared(self) -> bool:
        """Return whether anybody but the owner has access, or ever had."""
        if self._sharing is not None and self._sharing.is_recorded:
            self._sharing = None
        if self._sharing is not None and (users := self._sharing.certified_users()):
            self._record(f"the user {users[0]} has a certificate")
        return self._sharing is None

    async def notice_stored(self) -> None:
        """Notice access that an earlier release has given, or that a snapshot has brought. The leader calls this."""
        for kind in GRANTING:
            if self.is_shared():
                return
            for obj in (await list_page(self._store.kv, kind, "")).objects():
                self._record(access_given_by(kind, obj))

    async def notice_write(self, write: Write) -> None:
        """Notice an object that gives access, before it is committed."""
        if self._sharing is not None and not write.options.dry_run:
            self._record(access_given_by(write.kind, write.new), write.request)

    async def notice_token(self, request: Request, namespace: str, account: str) -> None:
        """Notice a request for a token. Nodes ask for the tokens of their pods."""
        if self._sharing is None or node_of(request.caller.user):
            return
        if not _is_owners(await self._store.require(_ACCOUNTS, namespace, account)):
            self._record(f"a token of the service account {namespace}/{account} was handed out", request)

    async def notice_caller(self, request: Request) -> None:
        """Notice the credentials of a request, before it is checked."""
        if self._sharing is None or not request.caller.record:  # the control plane's own calls have no record
            return
        user = (await self._access.authenticated(request)).user
        if _is_part_of_cluster(user):
            return
        namespace, name = service_account(user.name)
        if name and user.uid:  # a token
            account = await self._store.get(_ACCOUNTS, namespace, name, serializable=True)
            account = account or await self._store.get(_ACCOUNTS, namespace, name)  # this replica may lag
            if account is None:  # the token was accepted from a cache
                raise unauthorized()
            if _is_owners(account):
                return
        self._record(f"{user.name} has used the cluster")

    def _record(self, reason: str, request: Request | None = None) -> None:
        """Record a reason, unless it is empty, and warn the client of ``request``."""
        if self._sharing is None or not reason:
            return
        is_news = not self._sharing.is_recorded
        try:
            self._sharing.record(reason)
        except OSError as error:
            text = f"cannot record in the cluster's folder that {reason}: {error.strerror}; make the folder writable"
            raise ApiError(Code.INTERNAL, text, reason="InternalError") from error
        self._sharing = None
        if is_news:
            _log.info("event=cluster_shared reason=%r", reason)
        if is_news and request is not None:
            request.warnings.warn([f"this local cluster is now shared, because {reason}: {_CONSEQUENCE}"])


def _is_owners(account: Stored) -> bool:
    return bool(account.message().metadata.labels.get(OWNER_ONLY_LABEL) == "true")


def _is_part_of_cluster(user: UserInfo) -> bool:
    """Whether a user is the owner, or one of the owner's replicas, nodes or pods."""
    is_owner = user.name == _OWNER and ADMINS in user.groups
    is_machine = MEMBERS in user.groups or node_of(user) or user.name.startswith("system:bootstrap:")
    return bool(is_owner or is_machine or _POD_OF_TOKEN in user.extra)
