"""A client of the OCI distribution protocol: manifests and blobs of one repository at one endpoint.

The client answers the registry's authentication challenges. For ``Basic`` it sends the credentials. For ``Bearer`` it
gets a token from the server that the registry names. A server to which the registry redirects gets no credentials, but
it may ask for an anonymous token. While the registry is overloaded, the client waits briefly and repeats the request.
All responses have a maximum size. Callers verify the digests of all received data, because registries are not trusted.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import re
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from email.utils import parsedate_to_datetime
from typing import Any, Final, Protocol

import aiohttp
from yarl import URL

from controlplane.base.clock import Clock
from controlplane.base.errors import QuarterdeckError
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.formats.text import printable
from controlplane.pb.cri.v1 import runtime_pb2 as cri
from node.images.archive import get
from node.images.challenges import parse_challenges
from node.images.proxies import use_proxy
from node.images.registries import Endpoint

__all__ = [
    "MANIFEST_BYTES_MAX",
    "NETWORK_ERRORS",
    "ImageSource",
    "Registry",
    "RegistryError",
    "network_reason",
    "new_session",
]

MANIFEST_BYTES_MAX: Final = 4 << 20
#: Exceptions that requests raise. A ValueError means that the address of the registry or of a redirect is invalid.
NETWORK_ERRORS: Final = (aiohttp.ClientError, TimeoutError, OSError, ValueError)

#: Media types of indexes and manifests, in the formats of the OCI and of Docker.
_MANIFESTS: Final = (
    "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, "
    "application/vnd.docker.distribution.manifest.list.v2+json, "
    "application/vnd.docker.distribution.manifest.v2+json, */*"
)
_ANSWER_BYTES_MAX: Final = 1 << 20
_REASON_MAX: Final = 500
#: A part of the messages of connection errors, which differs each time. It is removed from messages, so that repeated
#: events of a pod are counted as one.
_SSL_CONTEXT: Final = re.compile(r" ssl:(default|<[^>]*>)")
_CONNECT_S: Final = 15.0
#: A connection without received data for this long counts as broken.
_SILENT_S: Final = 60.0
#: The time limit for a whole response, except for blobs. Without it, a registry that sends single bytes could delay a
#: pull for ever.
_ANSWER_S: Final = 300.0
_BROKEN: Final = (500, 502, 503, 504)
_OVERLOADED: Final = (408, 429, *_BROKEN)
_REDIRECTS: Final = (301, 302, 303, 307, 308)
_REDIRECTS_MAX: Final = 10
#: The statuses by which a server for tokens says that it wants the other one of GET and POST.
_OTHER_METHOD: Final = (400, 404, 405)
_PAUSE_S_MIN: Final = 1.0
#: The sum of the pauses for one request. After it, the pod shows the reason, and the pull is repeated later.
_PAUSES_S_MAX: Final = 15.0


class RegistryError(QuarterdeckError):
    """A registry did not provide an image.

    Attributes:
        status: the status of the HTTP response. 0 if there was no response, or if its content is wrong.
        is_unreachable: whether the registry could not answer. In this case it has not refused the image.
        is_untrusted: whether the registry's certificate was refused.
    """

    is_untrusted = False

    def __init__(self, message: str, status: int = 0, *, is_unreachable: bool = False) -> None:
        super().__init__(message)
        self.status = status
        self.is_unreachable = is_unreachable or status in _BROKEN


class ImageSource(Protocol):
    """A place from which an image can be copied: a repository of a registry, or another node."""

    async def manifest(self, reference: str) -> tuple[bytes, str]:
        """Return a manifest or index, and its digest. ``reference`` is a tag or a digest.

        Raises:
            RegistryError: the source does not provide the manifest, or its content does not match the digest.
        """
        ...

    def blob(self, digest: str, offset: int) -> AbstractAsyncContextManager[tuple[int, AsyncIterator[bytes]]]:
        """Download a blob. The context manager returns the offset at which the download starts, and the data.

        The download starts at ``offset``, or at 0 if the source cannot send a part of a blob.

        Raises:
            RegistryError: the source refuses the request.
            NETWORK_ERRORS: the connection is broken.
        """
        ...


def new_session() -> aiohttp.ClientSession:
    """Return a session for the requests of one pull.

    The session does not decompress blobs, because digests refer to the compressed data. It does not normalize the URLs
    of redirects, because they may be signed.
    """
    timeout = aiohttp.ClientTimeout(total=None, sock_connect=_CONNECT_S, sock_read=_SILENT_S)
    headers = {"User-Agent": "quarterdeck", "Accept-Encoding": "identity"}
    return aiohttp.ClientSession(
        timeout=timeout,
        headers=headers,
        auto_decompress=False,
        requote_redirect_url=False,
        cookie_jar=aiohttp.DummyCookieJar(),  # Harbor refuses a POST that has its cookie but no CSRF token
        middlewares=(use_proxy,),
    )


class Registry:
    """A repository at an endpoint; an :class:`ImageSource`.

    Args:
        path: the path of the repository.
        auth: the credentials; None: the requests are anonymous.
        is_patient: whether to wait while the endpoint is overloaded. If not, it gets one more request.

    Raises:
        ConfigError: from each request, if the endpoint's certificates cannot be read.
    """

    def __init__(
        self,
        http: aiohttp.ClientSession,
        endpoint: Endpoint,
        path: str,
        auth: cri.AuthConfig | None,
        clock: Clock,
        *,
        is_patient: bool = True,
    ) -> None:
        self._http = http
        self._endpoint = endpoint
        self._url = endpoint.url
        self._path = path
        self._repository = f"{self}{endpoint.api}/{path}"
        self._auth = auth
        self._clock = clock
        self._pauses_s = _PAUSES_S_MAX if is_patient else _PAUSE_S_MIN
        self._context: ssl.SSLContext | None = None
        #: The value of the header ``Authorization`` for each server that has required one.
        self._authorizations: dict[URL, str] = {}
        self._authorizing = asyncio.Lock()

    def __str__(self) -> str:
        return str(self._url.origin())

    async def digest(self, tag: str) -> str:
        """Return the digest of the manifest or index that a tag refers to. Empty if the registry does not report it.

        Registries with a limit for pulls do not count this request.

        Raises:
            RegistryError: the registry cannot be reached, or requires other credentials.
        """
        try:
            async with await self._ask("HEAD", f"manifests/{tag}", {"Accept": _MANIFESTS}) as response:
                return response.headers.get("Docker-Content-Digest", "")
        except RegistryError as error:
            if error.status == 401:
                raise
            return ""  # the request for the manifest follows, and its answer has a body with the reason
        except NETWORK_ERRORS as error:
            raise self._unreachable(error) from error

    async def manifest(self, reference: str) -> tuple[bytes, str]:
        """See :class:`ImageSource`."""
        try:
            async with await self._ask("GET", f"manifests/{reference}", {"Accept": _MANIFESTS}) as response:
                data = await _read(response, MANIFEST_BYTES_MAX)
        except NETWORK_ERRORS as error:
            raise self._unreachable(error) from error
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        told = reference if ":" in reference else response.headers.get("Docker-Content-Digest", "")
        if told.startswith("sha256:") and told != digest:
            raise RegistryError(f"{self} sent a manifest with the digest {digest} instead of {told}")
        return data, digest

    @asynccontextmanager
    async def blob(self, digest: str, offset: int) -> AsyncIterator[tuple[int, AsyncIterator[bytes]]]:
        """See :class:`ImageSource`."""
        async with await self._ask(
            "GET", f"blobs/{digest}", {"Range": f"bytes={offset}-"} if offset else {}
        ) as response:
            yield offset if response.status == 206 else 0, response.content.iter_any()

    def _unreachable(self, error: BaseException) -> RegistryError:
        found = RegistryError(f"{self}: {network_reason(error)}", is_unreachable=True)
        found.is_untrusted = isinstance(error, aiohttp.ClientConnectorCertificateError)
        return found

    async def _ask(self, method: str, path: str, headers: Mapping[str, str]) -> aiohttp.ClientResponse:
        """Send a request, and return its successful response. Raises RegistryError and NETWORK_ERRORS."""
        url = URL(f"{self._repository}/{path}", encoded=True)
        if self._endpoint.mirrored:  # a mirror of several registries must know which one is meant
            url = url.with_query(ns=self._endpoint.mirrored)
        pause_s, left_s = _PAUSE_S_MIN, self._pauses_s if method == "GET" else 0.0
        challenged: set[URL] = set()
        while True:
            response = await self._follow(method, url, headers)
            if response.status in (200, 206):
                return response
            async with response:
                server = response.url.origin()
                if response.status == 401 and server not in challenged and len(challenged) < _REDIRECTS_MAX:
                    challenged.add(server)
                    await self._authorize(response)
                    continue
                wait_s = max(pause_s, _retry_after_s(response, self._clock))
                if response.status not in _OVERLOADED or wait_s > left_s:
                    raise RegistryError(f"{self._repository}: {await _refusal(response)}", response.status)
            await self._clock.sleep(wait_s)
            pause_s, left_s = 2 * pause_s, left_s - wait_s

    async def _follow(self, method: str, url: URL, headers: Mapping[str, str]) -> aiohttp.ClientResponse:
        """Send a request and follow its redirects. Each server gets only the authorization that it has asked for."""
        for _ in range(_REDIRECTS_MAX + 1):
            own = self._authorizations.get(url.origin())
            sent = {**headers, **({"Authorization": own} if own else {})}
            response = await self._http.request(
                method, url, allow_redirects=False, headers=sent, ssl=await self._tls(url)
            )
            if response.status not in _REDIRECTS or "Location" not in response.headers:
                return response
            response.release()
            url = url.join(URL(response.headers["Location"], encoded=True))
            if url.scheme not in ("http", "https") or not url.host:
                raise RegistryError(f"{self._repository}: it redirects to an invalid address", response.status)
        raise RegistryError(f"{self._repository}: stopped after {_REDIRECTS_MAX} redirects", response.status)

    async def _tls(self, url: URL) -> ssl.SSLContext | bool:
        if url.scheme == "https" and self._context is None:
            # Loading the machine's certificate authorities takes tens of milliseconds.
            self._context = await asyncio.to_thread(self._endpoint.ssl_context)
        return self._context or True

    def _is_own(self, server: URL) -> bool:
        """Return whether a server may get the credentials: it is the endpoint, or the same host with TLS."""
        return server in (self._url.origin(), self._url.origin().with_scheme("https"))

    async def _authorize(self, refusal: aiohttp.ClientResponse) -> None:
        """Answer a server's challenge, and store the result for later requests.

        Raises:
            RegistryError: the server requires other credentials.
        """
        server = refusal.url.origin()
        auth = self._auth if self._is_own(server) else None
        challenges = parse_challenges(refusal.headers.getall("WWW-Authenticate", []))
        async with self._authorizing:
            if self._authorizations.get(server) != refusal.request_info.headers.get("Authorization"):
                return  # another download has renewed it meanwhile
            if "bearer" in challenges:
                self._authorizations[server] = f"Bearer {await self._token(challenges['bearer'], auth)}"
            elif "basic" in challenges and auth is not None and auth.username:
                self._authorizations[server] = _basic(auth)
            else:
                by = "" if self._is_own(server) else f" by {server}, to which the registry redirects"
                raise RegistryError(f"{self._repository}: unauthorized: authentication required{by}", 401)

    async def _token(self, challenge: Mapping[str, str], auth: cri.AuthConfig | None) -> str:
        """Get a token from the server that a challenge names."""
        realm = URL(challenge.get("realm", ""))
        if realm.scheme not in ("http", "https") or not realm.host:
            raise RegistryError(f"{self} names an invalid token server: {str(realm)[:_REASON_MAX]!r}")
        if auth is not None and self._url.scheme == "https" and realm.scheme != "https":
            raise RegistryError(f"{self} names a token server without TLS, so the password is not sent: {realm}")
        scopes = list(dict.fromkeys((*challenge.get("scope", "").split(), f"repository:{self._path}:pull")))
        service = {"service": challenge["service"]} if challenge.get("service") else {}
        tls = await self._tls(realm)

        async def ask(method: str) -> Any:
            if method == "GET":
                login = {"Authorization": _basic(auth)} if auth is not None and auth.username else {}
                request = self._http.get(realm.extend_query({**service, "scope": scopes}), headers=login, ssl=tls)
            else:
                assert auth is not None
                form = {**service, **_grant(auth), "scope": " ".join(scopes), "client_id": "quarterdeck"}
                # A redirect would send the form with its secret to another server.
                request = self._http.post(realm, data=form, allow_redirects=False, ssl=tls)
            async with request as response:
                if response.status != 200:
                    raise RegistryError(f"{realm}: {await _refusal(response)}", response.status)
                return _parsed(await _read(response, _ANSWER_BYTES_MAX))

        first, second = ("POST", "GET") if auth is not None and auth.identity_token else ("GET", "POST")
        try:
            value = await ask(first)
        except RegistryError as error:
            if auth is None or not auth.username or error.status not in _OTHER_METHOD:
                raise
            value = await ask(second)
        token = get(value, "token", str) or get(value, "access_token", str)
        if not token or not token.isascii() or not token.isprintable():
            raise RegistryError(f"{realm} sent no token")
        return token


def _grant(auth: cri.AuthConfig) -> dict[str, str]:
    """Return the credentials as fields of an OAuth 2 request."""
    if auth.identity_token:
        return {"grant_type": "refresh_token", "refresh_token": auth.identity_token}
    return {"grant_type": "password", "username": auth.username, "password": auth.password}


def _retry_after_s(response: aiohttp.ClientResponse, clock: Clock) -> float:
    """Return the pause that a response asks for, as a number of seconds or as a time. 0 if it asks for none."""
    asked = response.headers.get("Retry-After", "")
    try:
        return float(asked) if asked.isdecimal() else parsedate_to_datetime(asked).timestamp() - clock.wall_ms() / 1000
    except ValueError, OverflowError:
        return 0.0


def _basic(auth: cri.AuthConfig) -> str:
    return f"Basic {base64.b64encode(f'{auth.username}:{auth.password}'.encode()).decode()}"


async def _read(response: aiohttp.ClientResponse, bytes_max: int) -> bytes:
    """Read a manifest or another short response. Raises RegistryError, TimeoutError and other NETWORK_ERRORS."""
    data = bytearray()
    async with asyncio.timeout(_ANSWER_S):
        async for part in response.content.iter_any():
            data += part
            if len(data) > bytes_max:
                raise RegistryError(f"{response.url.origin()} sent more than {bytes_max >> 20} MiB")
    return bytes(data)


async def _refusal(response: aiohttp.ClientResponse) -> str:
    """Return the registry's error messages, or else the HTTP status."""
    try:
        errors = get(_parsed(await _read(response, _ANSWER_BYTES_MAX)), "errors", list)
    except (*NETWORK_ERRORS, RegistryError):
        errors = []  # without a readable body, report the status
    said = [get(one, "message", str) or get(one, "code", str) for one in errors]
    why = "; ".join(filter(None, said)) or f"unexpected status {response.status} {response.reason}"
    return printable(why[:_REASON_MAX])


def _parsed(data: bytes) -> Any:
    try:
        return parse_json(data)
    except ValueError:
        return None


def network_reason(error: BaseException) -> str:
    """Describe a network error. Control characters are escaped, because HTTP errors quote received data."""
    if isinstance(error, aiohttp.ClientResponseError):  # its text contains the URL, which may be signed
        return printable(f"{error.status}, {error.message}"[:_REASON_MAX])
    text = _SSL_CONTEXT.sub("", str(error))
    return printable(text[:_REASON_MAX]) or type(error).__name__
