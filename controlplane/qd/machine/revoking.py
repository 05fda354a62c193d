"""Lists who has access to a cluster, and revokes names and tokens in its store; see ``base.security.revocations``."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from functools import partial
from typing import Any, Final

from controlplane.api.access.bootstrap_tokens import BootstrapToken
from controlplane.base.security.identity import MEMBER_PREFIX, NODE_PREFIX
from controlplane.base.security.pki import revocation_keys
from controlplane.base.security.revocations import Revocations, token_name
from controlplane.client import ApiClient
from controlplane.client.backup_objects import list_objects
from controlplane.kube.kinds import info_named
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from controlplane.qd.machine.admin import ClusterAdmin
from controlplane.qd.machine.kubeadm import KubeletTokens
from controlplane.qd.machine.names import NameKeys, unchanged
from controlplane.qd.machine.tokens import PREFIX, JoinTokens, StoredToken, done
from controlplane.transport.tls import Reloader, revoked_names_of

__all__ = [
    "SPREAD_S",
    "join_tokens",
    "list_bindings",
    "load_revocations",
    "names_of_machine",
    "revoke_names",
    "revoke_tokens",
    "store_revocations",
    "use_token",
    "valid_tokens",
]

#: Replicas read the store each second, and join servers read their replica's file every two seconds.
SPREAD_S: Final = 3.0


def names_of_machine(name: str) -> list[str]:
    """Return the common names of a machine's replica and of its agent or kubelet."""
    return [MEMBER_PREFIX + name, NODE_PREFIX + name]


async def load_revocations(client: NameKeys, tls: Reloader | None) -> Revocations:
    """Return all acknowledged revocations. Raises ApiError and ConfigError."""
    if tls is None:
        return Revocations()
    known = tls.revocations | Revocations.load(revoked_names_of(tls.files.ca))  # a restore rewinds only the store
    for key in revocation_keys(tls.authorities):
        known |= _decoded(await client.get(key))
    return known


async def revoke_names(client: NameKeys, tls: Reloader, common_names: Collection[str], now_ms: int) -> Revocations:
    """Revoke all present certificates of these names, and return the new list. Raises ApiError and ConfigError."""
    revocations = (await load_revocations(client, tls)).revoking(common_names, now_ms)
    await store_revocations(client, tls, revocations)
    return revocations


async def store_revocations(client: NameKeys, tls: Reloader, revocations: Revocations) -> None:
    """Merge a list into the stored one. Raises ApiError and ConfigError."""
    key = revocation_keys(tls.authorities)[0]
    while True:
        found = await client.get(key)
        put = rpc_pb2.PutRequest(key=key, value=(revocations | _decoded(found)).encode())
        request = rpc_pb2.TxnRequest(compare=[unchanged(key, found)], success=[rpc_pb2.RequestOp(request_put=put)])
        if done(await client.txn(request)).response.succeeded:
            return


async def list_bindings(api: ApiClient) -> list[Any]:
    """Return all role bindings. Raises ApiError."""
    kinds = (info_named("rbac.authorization.k8s.io/v1", kind).as_type for kind in ("ClusterRoleBinding", "RoleBinding"))
    return [one for kind in kinds for one in await list_objects(api, kind)]


def join_tokens(admin: ClusterAdmin) -> JoinTokens:
    revocations = partial(load_revocations, admin.store, admin.tls)
    return JoinTokens(admin.store, clock=admin.clock, rand=admin.rand, revocations=revocations)


async def valid_tokens(admin: ClusterAdmin) -> tuple[list[StoredToken], list[BootstrapToken]]:
    """Return the tokens with which further machines and kubelets can join. Raises ApiError and ConfigError."""
    of_machines = [one for one in await join_tokens(admin).all() if one.admits("")]
    of_kubelets = KubeletTokens(admin.api, clock=admin.clock, rand=admin.rand)
    return of_machines, await of_kubelets.all(await load_revocations(admin.store, admin.tls))


async def use_token(client: NameKeys, tls: Reloader, token_id: str, machine: str) -> bool:
    """Reserve a replica's token for the machine with this digest. Return False if another machine has used the token,
    or if it was deleted. Raises ApiError and ConfigError.

    Invariant: this returns True for at most one machine. One transaction chooses that machine. Then the unused token
    is revoked, so neither a restore nor release 0.9.0 accepts it again. The same machine can repeat both steps.
    """
    key = PREFIX + token_id.encode()
    while True:
        found = await client.get(key)
        if found is None or (token := StoredToken.decode(key, found.value)) is None or not token.admits(machine):
            return False
        put = rpc_pb2.PutRequest(key=key, value=replace(token, used_by=machine).encode(), lease=found.lease)
        request = rpc_pb2.TxnRequest(compare=[unchanged(key, found)], success=[rpc_pb2.RequestOp(request_put=put)])
        if done(await client.txn(request)).response.succeeded:
            await store_revocations(client, tls, Revocations({token_name(token.digest): 1}))
            return True


async def revoke_tokens(admin: ClusterAdmin, token_id: str | None = None) -> bool:
    """Revoke one join token, or all. Return False if there was none. Raises ApiError and ConfigError."""
    of_machines = JoinTokens(admin.store, clock=admin.clock, rand=admin.rand)
    of_kubelets = KubeletTokens(admin.api, clock=admin.clock, rand=admin.rand)
    found = {text: one.id for one in await of_machines.all() for text in (one.digest, one.revocable_as)}
    found |= {one.text: one.id for one in await of_kubelets.all()}
    chosen = {token_name(secret): name for secret, name in found.items() if token_id in (None, name)}
    if chosen and admin.tls is not None:
        if token_id is None:  # a rotation must work with a full list
            await store_revocations(admin.store, admin.tls, Revocations(dict.fromkeys(chosen, admin.clock.wall_ms())))
        else:
            await revoke_names(admin.store, admin.tls, chosen, admin.clock.wall_ms())
    ids = chosen.values() if token_id is None else [token_id]
    return bool([one for one in ids if await of_machines.revoke(one) or await of_kubelets.revoke(one)])


def _decoded(found: kv_pb2.KeyValue | None) -> Revocations:
    return Revocations() if found is None else Revocations.decode(found.value, f"the key {found.key.decode()}")
