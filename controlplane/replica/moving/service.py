"""The gRPC service ``quarterdeck.internal.v1.Stores``, which only administrators may call."""

from __future__ import annotations

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, ConfigError, StatusError
from controlplane.base.rand import Rand
from controlplane.etcd.calls import Context
from controlplane.pb.quarterdeck.internal.v1 import stores_pb2_grpc
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import MoveProgress, MoveRequest, PendingMove
from controlplane.replica.backend import Backend, EmbeddedBackend
from controlplane.replica.moving.participant import MoveParticipant


class StoresService(stores_pb2_grpc.StoresServicer):
    def __init__(self, backend: Backend, participant: MoveParticipant, clock: Clock, rand: Rand) -> None:
        self._backend = backend
        self._participant = participant
        self._clock = clock
        self._rand = rand

    async def Move(  # type: ignore[override]  # noqa: N802  # writes to its context, which grpc allows
        self, request: MoveRequest, context: Context
    ) -> None:
        from controlplane.replica.moving.coordinator import StoreMove  # a slow import that a start does not need

        async def say(text: str) -> None:
            await context.write(MoveProgress(text=text))

        move = PendingMove(id=self._rand.token(8).hex(), etcd=request.etcd if request.etcd.endpoints else None)
        if isinstance(self._backend, EmbeddedBackend):
            if self._backend.store.auth.enabled:
                text = "the users and roles of the etcd API do not move: first run `etcdctl auth disable`"
                raise StatusError(Code.FAILED_PRECONDITION, text)
            if not move.HasField("etcd"):
                await say("the cluster already uses the built-in store")
                return
        try:
            async with self._participant.connect_to_etcd(move) as etcd:
                await StoreMove(request, move, self._backend, etcd, say, self._clock).run()
        except ConfigError as error:
            raise StatusError(Code.INVALID_ARGUMENT, str(error)) from error
