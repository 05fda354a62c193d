"""A client of the OCI distribution protocol: manifests and blobs of one repository at one endpoint.

The client answers the registry's authentication challenges. For ``Basic`` it sends the credentials. For ``Bearer`` it
gets a token from the server that the registry names. While the registry is overloaded, the client waits and repeats the
request. All responses have a maximum size. Callers verify the digests of all received data, because registries are not
trusted.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import json
import re
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, Final, Protocol
from urllib.request import parse_http_list, parse_keqv_list

import aiohttp
from yarl import URL

from controlplane.base.clock import Clock
from controlplane.base.errors import QuarterdeckError
from controlplane.base.text import printable
from controlplane.pb.cri.v1 import runtime_pb2 as cri
from node.images.archive import get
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
    "application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json"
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
_OVERLOADED: Final = (429, 502, 503, 504)
_TRIES: Final = 5
_PAUSE_S_MIN: Final = 1.0
_PAUSE_S_MAX: Final = 60.0


class RegistryError(QuarterdeckError):
    """A registry did not provide an image.

    Attributes:
        status: the status of the HTTP response. 0 if there was no response, or if its content is wrong.
        is_unreachable: whether the registry could not answer. In this case it has not refused the image.
    """

    def __init__(self, message: str, status: int = 0, *, is_unreachable: bool = False) -> None:
        super().__init__(message)
        self.status = status
        self.is_unreachable = is_unreachable or status in _BROKEN

    @property
    def is_denied(self) -> bool:
        """Whether other credentials could help."""
        return self.status in (401, 403)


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
        timeout=timeout, headers=headers, auto_decompress=False, requote_redirect_url=False, middlewares=(use_proxy,)
    )


class Registry:
    """A repository at an endpoint; an :class:`ImageSource`.

    Args:
        path: the path of the repository.
        auth: the credentials; None: the requests are anonymous.

    Raises:
        ConfigError: the endpoint's certificates cannot be read.
    """

    def __init__(
        self, http: aiohttp.ClientSession, endpoint: Endpoint, path: str, auth: cri.AuthConfig | None, clock: Clock
    ) -> None:
        self._http = http
        self._url = endpoint.url
        self._ssl = endpoint.ssl_context() if endpoint.url.scheme == "https" else True
        self._path = path
        self._auth = auth
        self._clock = clock
        #: The value of the header ``Authorization``. Empty until the registry requires it.
        self._authorization = ""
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
            if error.is_denied:
                raise
            return ""  # the request for the manifest follows, and reports the reason
        except NETWORK_ERRORS as error:
            raise RegistryError(f"{self}: {network_reason(error)}", is_unreachable=True) from error

    async def manifest(self, reference: str) -> tuple[bytes, str]:
        """See :class:`ImageSource`."""
        try:
            async with await self._ask("GET", f"manifests/{reference}", {"Accept": _MANIFESTS}) as response:
                data = await _read(response, MANIFEST_BYTES_MAX)
        except NETWORK_ERRORS as error:
            raise RegistryError(f"{self}: {network_reason(error)}", is_unreachable=True) from error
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

    async def _ask(self, method: str, path: str, headers: Mapping[str, str]) -> aiohttp.ClientResponse:
        url = URL(f"{str(self._url).rstrip('/')}/v2/{self._path}/{path}", encoded=True)
        pause_s, has_authorized = _PAUSE_S_MIN, False
        for tries_left in reversed(range(_TRIES)):
            sent = self._authorization
            response = await self._http.request(
                method,
                url,
                allow_redirects=True,
                headers={**headers, **({"Authorization": sent} if sent else {})},
                ssl=self._ssl,
            )
            if response.status in (200, 206):
                return response
            async with response:
                is_own = response.url.origin() == self._url.origin()  # other servers must not get the credentials
                if response.status == 401 and not has_authorized and is_own:
                    has_authorized = True
                    async with self._authorizing:
                        if self._authorization == sent:  # no other download has renewed it meanwhile
                            await self._authorize(response.headers.getall("WWW-Authenticate", []))
                elif response.status in _OVERLOADED and tries_left:
                    asked = response.headers.get("Retry-After", "")
                    await self._clock.sleep(min(max(pause_s, int(asked) if asked.isdecimal() else 0), _PAUSE_S_MAX))
                    pause_s *= 2
                else:
                    raise RegistryError(f"{self}/v2/{self._path}: {await _refusal(response)}", response.status)
        raise RegistryError(f"{self}/v2/{self._path}: it is overloaded", 429)

    async def _authorize(self, challenges: Sequence[str]) -> None:
        """Answer the registry's challenge, and store the result for later requests.

        Raises:
            RegistryError: the registry requires credentials.
        """
        found = {scheme.lower(): rest for scheme, _, rest in (one.partition(" ") for one in challenges)}
        auth = self._auth
        if "bearer" in found:
            try:
                challenge = parse_keqv_list(parse_http_list(found["bearer"]))
                realm = URL(challenge.get("realm", ""))
            except (ValueError, IndexError) as error:
                raise RegistryError(f"{self} sent an invalid challenge: {found['bearer'][:_REASON_MAX]!r}") from error
            self._authorization = f"Bearer {await self._token(realm, challenge)}"
        elif "basic" in found and auth is not None and auth.username:
            self._authorization = _basic(auth)
        else:
            raise RegistryError(f"{self}/v2/{self._path}: unauthorized: authentication required", 401)

    async def _token(self, realm: URL, challenge: Mapping[str, str]) -> str:
        """Get a token from the server ``realm``, which the registry has named."""
        auth = self._auth
        if realm.scheme not in ("http", "https") or not realm.host:
            raise RegistryError(f"{self} names no server for tokens, but {str(realm)[:_REASON_MAX]!r}")
        if self._url.scheme == "https" and realm.scheme != "https":
            raise RegistryError(f"{self} names a server for tokens without encryption: {realm}")
        asked = {"scope": challenge.get("scope") or f"repository:{self._path}:pull"}
        if service := challenge.get("service"):
            asked["service"] = service
        if auth is not None and auth.identity_token:
            form = {**asked, "grant_type": "refresh_token", "refresh_token": auth.identity_token}
            form["client_id"] = "quarterdeck"
            # A redirect would send the refresh token to another server.
            request = self._http.post(realm, data=form, allow_redirects=False, ssl=self._ssl)
        else:
            login = {"Authorization": _basic(auth)} if auth is not None and auth.username else {}
            request = self._http.get(realm.update_query(asked), headers=login, ssl=self._ssl)
        async with request as response:
            if response.status != 200:
                raise RegistryError(f"{realm}: {await _refusal(response)}", response.status)
            value = _parsed(await _read(response, _ANSWER_BYTES_MAX))
        token = get(value, "token", str) or get(value, "access_token", str)
        if not token or not token.isascii() or not token.isprintable():
            raise RegistryError(f"{realm} sent no token")
        return token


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
        return json.loads(data)
    except (ValueError, RecursionError):
        return None


def network_reason(error: BaseException) -> str:
    """Describe a network error. Control characters are escaped, because HTTP errors quote received data."""
    if isinstance(error, aiohttp.ClientResponseError):  # its text contains the URL, which may be signed
        return printable(f"{error.status}, {error.message}"[:_REASON_MAX])
    text = _SSL_CONTEXT.sub("", str(error))
    return printable(text[:_REASON_MAX]) or type(error).__name__
