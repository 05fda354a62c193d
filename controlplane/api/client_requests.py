"""The steps that every client's request passes, over HTTP and over gRPC: authorization, the operation, and metrics.

The answers of gets, lists and watches contain the bytes from the store.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing, contextmanager
from typing import Any, Final, Protocol

from google.protobuf.message import Message

from controlplane.api import metrics
from controlplane.api.flow.control import OverloadedError
from controlplane.api.open_streams import OpenStreams, StaleError, StreamKind
from controlplane.api.options import WatchOptions
from controlplane.api.registry import Kind, kind_of_resource
from controlplane.api.request import Request
from controlplane.api.server import ApiServer
from controlplane.api.stored.changes import PartialBatch
from controlplane.api.stored.listing import Page
from controlplane.base.errors import Code
from controlplane.base.event_loop.long_steps import works_on
from controlplane.base.limits import UNREAD_S_MAX
from controlplane.base.security.identity import IdentityKind
from controlplane.kube.errors import bad_request
from controlplane.kube.objects import MIRROR_ANNOTATION
from controlplane.kube.users import Attributes
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.transport.handlers import put_back

__all__ = ["AnswerStream", "ClientRequests"]

_PODS: Final = kind_of_resource("pods")

_audit = logging.getLogger("quarterdeck.audit")


class AnswerStream(Protocol):
    """Sends the answers of a call to its client: a gRPC context, or an HTTP response."""

    async def send_initial_metadata(self, metadata: Any) -> None:
        """Tell the client that the call was accepted. An error before this point refuses the call."""
        ...

    def write(self, message: Any, /) -> Awaitable[None]:
        """Send one message, or a batch of a watch's events. Wait while flow control blocks the stream."""
        ...


class ClientRequests:
    """Authorizes and executes the clients' requests. Every method raises StatusError if the request is refused or has
    failed. Errors of the resource API are ApiErrors.

    Args:
        streams: the replica's streams, to which the watches and the streams of pods are added.
    """

    def __init__(self, api: ApiServer, streams: OpenStreams | None = None) -> None:
        self.api = api
        self.streams = streams or OpenStreams()

    @works_on(lambda said: said["request"].description)
    async def answer[T](
        self,
        request: Request,
        asked: Iterable[Attributes],
        operation: Callable[[], Awaitable[T]],
        *,
        writes: bool,
        local: bool = False,
        grpc_call: tuple[str, Message] | None = None,
    ) -> T:
        """Return the result of ``operation``, if the caller may do everything in ``asked``.

        Args:
            writes: whether the operation changes objects.
            local: whether the authorization must not need a quorum.
            grpc_call: the method and the message for ``Access.check_agent``. Agents use only gRPC.
        """
        inflight = metrics.inflight(writes=writes)
        inflight.inc()
        try:
            request.begin_step("authorization")
            if grpc_call is not None:
                await self.api.access.check_agent(request, *grpc_call)
            await self.api.access.check(request, asked, local=local)
            if not writes:
                request.begin_step("read")
            answer = await operation()
            if isinstance(answer, Page):
                # An HTTP client's get or watch lists one object only to learn the newest revision.
                if answer.unreadable and request.operation.verb not in ("get", "watch"):
                    answer.check(may_omit=_is_agent(request))
                request.answers_with(answer.size_bytes)
            return answer
        finally:
            inflight.dec()
            request.begin_step("answer")

    # -- watches ----------------------------------------------------------------------------------------------------

    async def watch(
        self, request: Request, asked: Sequence[Attributes], kind: Kind, options: WatchOptions, stream: AnswerStream
    ) -> None:
        """Send batches of events for as long as the caller may do everything in ``asked``."""
        try:
            await self._send_events(request, asked, kind, options, stream)
        except StaleError as error:
            # client-go repeats a watch that got TooManyRequests. After most other errors, it lists again.
            raise OverloadedError(
                Code.RESOURCE_EXHAUSTED, error.message, reason="TooManyRequests", retry_after_s=1
            ) from error

    async def _send_events(
        self, request: Request, asked: Sequence[Attributes], kind: Kind, options: WatchOptions, stream: AnswerStream
    ) -> None:
        access = self.api.access
        labels = metrics.labels_of("WATCH", "", kind, one=False)
        sent = metrics.WATCH_EVENTS.labels(*labels[1:4])
        with metrics.LONGRUNNING.labels(*labels).track_inprogress():
            await access.check(request, asked, local=True)
            by_roles = (await access.caller(request)).limited
            objects_left, allowing = 0, None
            if options.resource_version not in ("", "0"):  # the watch does not begin with the existing objects
                request.answers_with(0)
                request.leave_flow_control()

            def listed(page: Page) -> None:
                nonlocal objects_left
                objects_left = len(page.items) + 1  # a bookmark follows them
                if request.ticket is not None:
                    request.ticket.answers_with(page.size_bytes, copies=1)  # events are serialized in small batches
                    request.ticket.free_seats()

            async with self.api.operations.watch(kind, options, listed, may_omit=_is_agent(request)) as batches:
                self.streams.check_fresh()
                # The headers tell the client that the watch is open, because the first event may come much later.
                await stream.send_initial_metadata(())
                async with self.streams.guard(StreamKind.WATCH) as guarded:
                    async for events in batches:
                        if by_roles:  # end the watch when the caller loses the permission
                            allowing = await access.check_again(request, asked, allowing)
                        sent.inc(len(events))
                        guarded.hold()  # a client cannot resume within a revision, nor within the existing objects
                        if objects_left:
                            await _write_in_time(stream, events)
                            objects_left -= len(events)
                            if objects_left:
                                continue
                            request.leave_flow_control()
                        elif events:
                            await stream.write(events)
                        if not isinstance(events, PartialBatch):
                            guarded.release()

    # -- streams of pods, whose messages pass between the client and the pod's agent --------------------------------

    async def logs(self, request: Request, message: api_pb2.LogsRequest, stream: AnswerStream) -> None:
        """Send the log of a container."""
        with _connected("log"):
            await self.api.access.check(request, self._asked(request, "GET log", message))
            await self._pass_on(self.api.running.logs(message), stream)

    async def exec(self, request: Request, inputs: AsyncIterator[Any], stream: AnswerStream) -> None:
        """Run a command in a container, or attach to the container."""
        first = await anext(aiter(inputs), api_pb2.ExecInput())
        await self._connect("exec" if first.start.command else "attach", first, inputs, request, stream)

    async def forward(self, request: Request, inputs: AsyncIterator[Any], stream: AnswerStream) -> None:
        """Forward a connection to a port of a pod."""
        first = await anext(aiter(inputs), api_pb2.ForwardInput())
        await self._connect("portforward", first, inputs, request, stream)

    async def _connect(
        self, subresource: str, first: Any, inputs: AsyncIterator[Any], request: Request, stream: AnswerStream
    ) -> None:
        """Connect the client to the agent of the pod that the first message names."""
        start, method = first.start, "Forward" if subresource == "portforward" else "Exec"
        with _connected(subresource):
            await self.api.access.check(request, self._asked(request, f"POST {subresource}", start))
            if not first.HasField("start"):
                raise bad_request("the first message must be a start message that names the pod")
            await self._ask_webhooks(subresource, start, request)
            place = await self.api.running.find(start.namespace, start.pod, getattr(start, "container", None))
            await self.api.chain.pod_security.admit_connection(request, place.pod)
            # The node may have another pod with this name. A static pod does not have the UID of its mirror pod.
            meta = place.pod.metadata
            start.pod_uid = "" if MIRROR_ANNOTATION in meta.annotations else meta.uid
            if place.container:
                start.container = place.container
            where = f"{start.namespace}/{start.pod}"
            _audit.info("event=connect method=%s object=%s caller=%r", method, where, request.caller_name)
            # An error before this point refuses the connection upgrade of an HTTP client. Later errors come from the
            # node, and are sent in the open stream.
            await stream.send_initial_metadata(())
            await self._pass_on(place.stream(method, put_back(first, inputs)), stream)

    def _asked(self, request: Request, method: str, message: Message) -> Iterable[Attributes]:
        """Return the operations that roles must allow: that in the URL of an HTTP request, or those in the message."""
        return (request.operation,) if request.operation.verb else self.api.access.attributes(method, message)

    async def _pass_on(self, messages: AsyncGenerator[Any], stream: AnswerStream) -> None:
        # Close the messages now, and not at garbage collection, so that the agent stops the command of this call.
        async with aclosing(messages), self.streams.guard(StreamKind.TRANSFER):
            async for message in messages:
                await stream.write(message)

    async def _ask_webhooks(self, subresource: str, start: Any, request: Request) -> None:
        """Ask the admission webhooks whether a client may connect to a pod. Raise an error if a webhook denies it."""
        options: dict[str, Any]
        if subresource == "portforward":
            kind, options = "PodPortForwardOptions", {"ports": [start.port]}
        else:
            kind = "PodExecOptions" if start.command else "PodAttachOptions"
            options = {"stdin": start.stdin, "stdout": True, "stderr": not start.tty, "tty": start.tty}
            options |= {"container": start.container} if start.container else {}
            options |= {"command": list(start.command)} if start.command else {}
        review = await self.api.admission.review(request, "CONNECT", _PODS, subresource=subresource, object_kind=kind)
        if review is not None:
            await review.passed(start.namespace, start.pod, {"apiVersion": "v1", "kind": kind, **options})


def _is_agent(request: Request) -> bool:
    return request.identity is not None and request.identity.kind is IdentityKind.NODE


@contextmanager
def _connected(subresource: str) -> Iterator[None]:
    labels = metrics.labels_of("CONNECT", subresource, _PODS, one=True)
    with metrics.LONGRUNNING.labels(*labels).track_inprogress():
        yield


async def _write_in_time(stream: AnswerStream, events: object) -> None:
    """Send some of the first objects of a watch. All of them stay in memory until the client has read the last one."""
    try:
        async with asyncio.timeout(UNREAD_S_MAX):
            await stream.write(events)
    except TimeoutError as error:
        raise ConnectionResetError(f"the client has not read its watch for {UNREAD_S_MAX:g} s") from error
