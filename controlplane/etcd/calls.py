"""Checks of a client's call before it is served: its metadata, the need for a leader, and the caller's identity.

A user's permissions for keys are checked where a read is served, and where a write is applied (``store.auth``).
"""

from __future__ import annotations

import base64
import hashlib
import hmac
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple, Protocol, cast

import grpc

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.etcd import metrics
from controlplane.raft.types import RaftHandle
from controlplane.store.auth import ROOT, Auth, User, check_root
from controlplane.store.errors import invalid_token, permission_denied, user_empty
from controlplane.transport.tls import caller_of

Context = grpc.aio.ServicerContext[Any, Any]

#: etcd's metadata key. `true` makes a call fail at once if this replica knows no leader.
REQUIRE_LEADER_KEY: Final = "hasleader"
#: etcd's metadata key for the version of the client library.
_CLIENT_VERSION_KEY: Final = "client-api-version"
#: etcd's metadata keys for the token from Authenticate, in gRPC and in JSON.
TOKEN_KEYS: Final = ("token", "authorization")
#: This project's metadata key for a write's unique id, which has 32 hex digits. A retry with the same id has no second
#: effect.
REQUEST_ID_KEY: Final = "qd-request-id"
#: This project's metadata key for a log index, used together with a request id. The initial metadata of a write's
#: answer contain a log index from before the write was proposed. A retry sends the index that the first attempt
#: received, or an earlier one. If the store may have forgotten the request ids of that time, it refuses the retry,
#: because it might apply the write twice.
LOG_INDEX_KEY: Final = "qd-log-index"

_REQUEST_ID_BYTES: Final = 16
_INDEX_DIGITS_MAX: Final = 19
#: A longer timeout counts as no deadline. grpc represents a missing deadline as a very large number.
_TIMEOUT_MS_MAX: Final = 3_600_000


def timeout_ms_of(context: Context) -> int | None:
    """Milliseconds until the client's deadline, or None if it set none."""
    # The value is None without a deadline, although grpc's type stubs say otherwise.
    remaining_s: Any = cast(Any, context).time_remaining()
    if remaining_s is None or remaining_s * 1000 > _TIMEOUT_MS_MAX:
        return None
    return max(1, int(remaining_s * 1000))


def request_id_of(context: Context) -> bytes:
    """The request id that the client chose for a write, or empty if there is none.

    Raises:
        StatusError: InvalidArgument, if the id is not 32 hexadecimal digits.
    """
    text = _metadata(context, REQUEST_ID_KEY)
    if text is None:
        return b""
    try:
        request_id = bytes.fromhex(text)
    except ValueError:
        request_id = b""
    if len(request_id) != _REQUEST_ID_BYTES:
        raise StatusError(Code.INVALID_ARGUMENT, f"metadata {REQUEST_ID_KEY}: want 32 hexadecimal digits")
    return request_id


def first_attempt_index_of(context: Context) -> int:
    """For a retry, the log index from before its first attempt. 0 if the call is not a retry or has no index.

    Raises:
        StatusError: InvalidArgument, if the index is not a decimal number below 2^63.
    """
    text = _metadata(context, LOG_INDEX_KEY) or "0"
    if not (text.isascii() and text.isdecimal()) or len(text) > _INDEX_DIGITS_MAX or int(text) >> 63:
        raise StatusError(Code.INVALID_ARGUMENT, f"metadata {LOG_INDEX_KEY}: want a decimal number below 2^63")
    return int(text)


def requires_leader(context: Context) -> bool:
    """Whether the call must fail if this replica knows no leader."""
    return _metadata(context, REQUIRE_LEADER_KEY) == "true"


def token_of(context: Context) -> str:
    """The caller's token, or empty if there is none."""
    for key in TOKEN_KEYS:
        token = _metadata(context, key)
        if token:
            return token.removeprefix("Bearer ")
    return ""


def _metadata(context: Context, key: str) -> str | None:
    for name, value in context.invocation_metadata() or ():
        if name == key:
            return value if isinstance(value, str) else bytes(value).decode("ascii", "replace")
    return None


#: A stream that requires a leader ends after this many election timeouts without one, as in etcd. Its client can then
#: connect to a replica on the majority's side.
PATIENCE_ELECTIONS: Final = 3


class LeaderGuard:
    """Decides whether this replica may serve a call. A learner serves only a few calls, unless it is a
    ``non_voting`` replica. A client may require (``hasleader``) that the replica knows a leader."""

    def __init__(self, raft: RaftHandle, clock: Clock, *, election_timeout_ms: int, non_voting: bool = False) -> None:
        self._raft = raft
        self._non_voting = non_voting
        self._clock = clock
        self._election_timeout_s = election_timeout_ms / 1000

    def check(self, context: Context, *, local_read: bool = False, stream: bool = False) -> None:
        """Count the call, and refuse it if this replica may not serve it.

        Raises:
            StatusError: Unavailable, if the client requires a leader and there is none, or if this replica is a learner
                and the call is not a ``local_read``.
        """
        said: dict[str, Any] = dict(context.invocation_metadata() or ())
        metrics.count_client_request("stream" if stream else "unary", said.get(_CLIENT_VERSION_KEY) or "unknown")
        if self._raft.is_learner and not local_read and not self._non_voting:
            raise StatusError(Code.UNAVAILABLE, "etcdserver: rpc not supported for learner")
        if said.get(REQUIRE_LEADER_KEY) == "true" and self._raft.status().leader is None:
            raise no_leader()

    async def until_lost(self) -> None:
        """Return when there has been no leader for too long."""
        without = 0
        while without < PATIENCE_ELECTIONS:
            await self._clock.sleep(self._election_timeout_s)
            without = without + 1 if self._raft.status().leader is None else 0


def no_leader() -> StatusError:
    return StatusError(Code.UNAVAILABLE, "etcdserver: no leader")


class Caller(Protocol):
    """The caller of one request. The services use only this interface, and do not depend on the kind of credentials."""

    async def user(self) -> str | None:
        """The present name of the user, or None while authentication is disabled, when every caller has all
        permissions.

        Raises:
            StatusError: Unauthenticated `etcdserver: invalid auth token`. InvalidArgument `etcdserver: user name is
                empty`, if authentication is enabled and the caller has no credentials. Unavailable, if no quorum
                confirmed it.
        """
        ...


class Authorizer:
    """Identifies callers by the token in the metadata, or else by the client certificate. The certificate's common name
    is the user, as with etcd's --client-cert-auth. A certificate of the cluster's administrators means root.

    A replica may be behind, and may not know a user yet, or that authentication is enabled. So it refuses a caller only
    after it has caught up with a quorum.

    Args:
        auth: users and roles, as applied on this replica.
        barrier: returns once everything that was committed before the call is applied on this replica.
        tokens: verifies callers' tokens.
    """

    def __init__(self, auth: Auth, barrier: Callable[[], Awaitable[None]], tokens: AuthTokens) -> None:
        self._auth = auth
        self._barrier = barrier
        self._tokens = tokens

    @property
    def enabled(self) -> bool:
        """Whether authentication is enabled, as far as this replica knows."""
        return self._auth.enabled

    def caller(self, context: Context) -> Caller:
        """The caller of this request. Its credentials are not read before they are needed."""
        return _GrpcCaller(self, context)

    async def require_root(self, context: Context) -> None:
        """Check that the caller may administer the cluster. Every caller may, while authentication is disabled.

        Raises:
            StatusError: permission denied, user name is empty, user name not found, invalid auth token.
        """
        user = await self.caller(context).user()
        if user is not None:
            check_root(self._auth, user)

    async def require_user(self, context: Context) -> None:
        """Check that the caller has a certificate or a valid token. Every caller passes, while authentication is
        disabled.

        Raises:
            StatusError: user name is empty, invalid auth token.
        """
        if token_of(context) or caller_of(context) is None:
            await self.caller(context).user()

    def certified(self, context: Context) -> str:
        """The name in the caller's certificate, as text for people. Empty if there is no certificate."""
        identity = caller_of(context)
        return "" if identity is None else identity.common_name

    async def user(self, credentials: _Credentials) -> str | None:
        """Find the user for these credentials. Returns None if authentication turns out to be disabled. Raises
        StatusError."""
        try:
            return self._identify(credentials)
        except StatusError:  # this replica's auth store may be behind
            pass
        await self._barrier()
        return self._identify(credentials) if self.enabled else None

    def _identify(self, credentials: _Credentials) -> str:
        if credentials.token:
            return self._tokens.user_of(credentials.token)
        if not credentials.certified:
            raise user_empty()
        if self._auth.user(credentials.certified) is None:  # etcd lets every certificate of its CA create leases
            raise permission_denied()
        return credentials.certified


class _Credentials(NamedTuple):
    """A caller's credentials: its token, or the user in its certificate. Both are empty if the caller has none."""

    token: str
    certified: str


class _GrpcCaller:
    """The caller of a gRPC context. Its credentials are read when they are first needed."""

    __slots__ = ("_authorizer", "_context", "_credentials")

    def __init__(self, authorizer: Authorizer, context: Context) -> None:
        self._authorizer = authorizer
        self._context = context
        self._credentials: _Credentials | None = None

    async def user(self) -> str | None:
        if not self._authorizer.enabled:
            return None
        if self._credentials is None:
            self._credentials = _credentials_of(self._context)
        return await self._authorizer.user(self._credentials)


def _credentials_of(context: Context) -> _Credentials:
    token = token_of(context)
    identity = None if token else caller_of(context)
    if identity is None:
        return _Credentials(token, "")
    return _Credentials("", ROOT if identity.is_admin else identity.common_name)


#: The default of etcd's --auth-token-ttl.
TOKEN_TTL_S: Final = 300
_REMEMBERED_MAX: Final = 10_000
#: A user's name may have AUTH_NAME_CHARS_MAX characters of up to four bytes, which are encoded in base64.
_TOKEN_CHARS_MAX: Final = 8_192


class _Claims(NamedTuple):
    user: str
    credential_revision: int
    issued_at_ms: int


class AuthTokens:
    """Tokens that replace a user's password. A token is valid until five minutes after its last use.

    A token contains the user's name, the revision of the credentials, and the time of issue. It is signed with a key
    that all replicas share (``store.auth``), and that is replaced whenever authentication is enabled. So any replica
    accepts the tokens of any other, also after a change of leader, and a token needs no log entry. A token becomes
    invalid when the user is deleted or the password is changed. A change of roles does not affect it, because it
    identifies only the user.

    Each use extends a token's validity on the replica where it is used, as for etcd's simple tokens. If a replica does
    not know a token, or has forgotten it, the validity starts at the time of issue. Only this case compares the wall
    clocks of two replicas. Clock skew can only make a token's first five minutes longer or shorter.
    """

    def __init__(self, auth: Auth, clock: Clock) -> None:
        self._auth = auth
        self._clock = clock
        #: Content and time of last use (monotonic) of each token, the longest unused token first.
        self._used: dict[str, tuple[_Claims, float]] = {}
        self._key = b""

    def issue(self, user: User) -> str:
        """Create a token for a user whose password was verified."""
        name = base64.urlsafe_b64encode(user.name.encode()).decode().rstrip("=")
        text = f"{name}.{user.credential_revision}.{self._clock.wall_ms()}"
        return f"{text}.{self._sign(text)}"

    def user_of(self, token: str) -> str:
        """Return the user of a token.

        Raises:
            StatusError: Unauthenticated, if the token is invalid, too old, or revoked.
        """
        if self._key != self._auth.token_key:
            self._key = self._auth.token_key
            self._used.clear()
        now_s = self._clock.monotonic()
        claims, used_s = self._used.pop(token, (None, 0.0))
        if claims is None or now_s - used_s >= TOKEN_TTL_S:
            claims = self._verified(token)
        user = self._auth.user(claims.user)
        if user is None or user.credential_revision != claims.credential_revision:
            raise invalid_token()
        self._used[token] = (claims, now_s)
        if len(self._used) > _REMEMBERED_MAX:
            del self._used[next(iter(self._used))]
        return claims.user

    def _verified(self, token: str) -> _Claims:
        text, _, signature = token.rpartition(".")
        if len(token) > _TOKEN_CHARS_MAX or not token.isascii() or not self._auth.token_key:
            raise invalid_token()
        if not hmac.compare_digest(signature, self._sign(text)):
            raise invalid_token()
        name, credential_revision, issued_at_ms = text.split(".")
        user = base64.urlsafe_b64decode(name + "=" * (-len(name) % 4)).decode()
        claims = _Claims(user, int(credential_revision), int(issued_at_ms))
        if self._clock.wall_ms() - claims.issued_at_ms >= TOKEN_TTL_S * 1000:
            raise invalid_token()
        return claims

    def _sign(self, text: str) -> str:
        return hmac.new(self._auth.token_key, text.encode(), hashlib.sha256).hexdigest()
