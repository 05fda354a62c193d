"""Every namespace gets the service account that Kubernetes' tools expect, and Secrets can hold tokens of accounts."""

from __future__ import annotations

import base64
from typing import Any

import pytest

from controlplane.client.interface import ApiError, InvalidError, NotFoundError
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.kinds import KindInfo
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Namespace, Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from tests.unit.controllers.real_api_support import Replica, replica, web

ACCOUNTS = KindInfo(Unstructured, "ServiceAccount", "v1", "serviceaccounts", "unstructured", True)
SECRETS = KindInfo(Unstructured, "Secret", "v1", "secrets", "unstructured", True)


async def namespaces_with_one(r: Replica) -> set[str]:
    return {one.metadata.namespace for one in (await r.client.list(ACCOUNTS)).items if one.metadata.name == "default"}


async def test_every_namespace_has_an_account_until_it_goes() -> None:
    async with replica() as r:
        await r.live(0.3)
        assert {"default", "kube-system"} <= await namespaces_with_one(r)
        await r.client.create(Namespace(metadata={"name": "team"}))
        await r.live(0.3)
        assert "team" in await namespaces_with_one(r)
        await r.client.delete(Namespace, "team")
        await r.live(2)
        assert "team" not in await namespaces_with_one(r)
        assert "team" not in {one.metadata.name for one in (await r.client.list(Namespace)).items}


async def test_a_deleted_default_account_comes_back() -> None:
    async with replica() as r:
        await r.live(0.3)
        await r.client.delete(ACCOUNTS, "default", namespace="default")
        await r.live(0.3)
        assert "default" in await namespaces_with_one(r)


def account(name: str) -> Unstructured:
    made = Unstructured(api_version="v1", kind="ServiceAccount")
    made.metadata.name, made.metadata.namespace = name, "default"
    return made


def secret(name: str, owner: str, **fields: Any) -> Unstructured:
    made = Unstructured(api_version="v1", kind="Secret")
    made.metadata.name, made.metadata.namespace = name, "default"
    if owner:
        made.metadata.annotations["kubernetes.io/service-account.name"] = owner
    set_fields(made, {"type": "kubernetes.io/service-account-token", **fields})
    return made


def decoded(obj: Unstructured) -> dict[str, str]:
    return {name: base64.b64decode(value).decode() for name, value in (fields_of(obj).get("data") or {}).items()}


async def test_a_secret_holds_a_token_of_its_account_until_that_goes() -> None:
    async with replica() as r:
        await r.client.create(
            ConfigMap(metadata={"name": "kube-root-ca.crt", "namespace": "kube-system"}, data={"ca.crt": "CA"})
        )
        await r.client.create(account("robot"))
        made = await r.client.create(secret("token", "robot"))
        data = decoded(made)
        assert (data["namespace"], data["ca.crt"]) == ("default", "CA")
        tokens = r.cluster.api.access.tokens
        r.clock.advance(400 * 86_400)
        assert (await tokens.user_of(data["token"]))[0].name == "system:serviceaccount:default:robot"
        await r.client.delete(SECRETS, "token", namespace="default")
        with pytest.raises(ApiError, match="Unauthorized"):
            await tokens.user_of(data["token"])

        again = await r.client.create(secret("token", "robot"))
        assert decoded(again)["token"] != data["token"]
        await r.client.delete(ACCOUNTS, "robot", namespace="default")
        await r.live(0.5)
        with pytest.raises(NotFoundError):
            await r.client.get(SECRETS, "token", namespace="default")


async def test_a_secret_that_comes_before_its_account_is_filled_later() -> None:
    async with replica() as r:
        await r.cluster.api.access.tokens.keys.rsa_key()  # generating the key takes real time
        assert decoded(await r.client.create(secret("token", "late"))) == {}
        await r.live(0.3)
        await r.client.create(account("late"))
        await r.live(0.5)
        assert decoded(await r.client.get(SECRETS, "token", namespace="default")).keys() == {"namespace", "token"}


async def test_a_secret_for_a_token_names_its_account() -> None:
    async with replica() as r:
        with pytest.raises(InvalidError, match=r"service-account\.name\]: Required value"):
            await r.client.create(secret("token", ""))


async def test_pods_are_made_as_soon_as_their_account_exists() -> None:
    """Regression: such pods ran without a token for good."""
    async with replica() as r:
        wanted = web("default")
        wanted.spec.template.spec.serviceAccountName = "late"
        await r.client.create(wanted)
        await r.live(5)
        assert (await r.client.list(Pod)).items == []
        failures = [text for _, reason, text in r.events.said if reason == "FailedCreate"]
        assert 'serviceaccount "late" not found' in failures[0]
        assert len(failures) < 12, "the controller backs off"
        await r.client.create(account("late"))
        await r.live(10)
        pods = (await r.client.list(Pod)).items
        assert [len(pod.spec.volumes) for pod in pods] == [1] * 6
