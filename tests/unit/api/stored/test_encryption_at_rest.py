"""Encryption at rest: the format is that of kube-apiserver, and readers of the API notice no difference."""

from __future__ import annotations

import asyncio
import base64
import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.api.kinds import ServedKinds
from controlplane.api.server import ApiServer
from controlplane.api.stored import storage
from controlplane.api.stored.encrypted_store import EncryptedStore
from controlplane.api.stored.encryption_at_rest import ClosedError, Encryption
from controlplane.base.errors import ConfigError, StatusError
from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.base.rand import SeededRand
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.errors import ExpiredError, UnavailableError, UnreadableError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.etcd.kv_pb2 import KeyValue
from tests.unit.api.server_watch_support import watch
from tests.unit.api.stored.encryption_at_rest_support import IDENTITY, KEY, OTHER, encryption, provider, rule
from tests.unit.api.support import Cluster, config_map, pod

#: Values that kube-apiserver 1.34.0 stored with the configuration file ``KUBERNETES``.
GOLDEN = json.loads((Path(__file__).parents[1] / "data" / "encrypted_by_kubernetes.json").read_text())
PLACE = b"/registry/secrets/default/a"
PLAIN = "providers: [identity: {}]"
KUBERNETES = [
    rule("secrets", provider("aesgcm", key1=KEY)),
    rule("configmaps", provider("aescbc", key1=KEY)),
    rule("serviceaccounts", provider("secretbox", key1=KEY)),
]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("encryption")


@pytest.mark.parametrize("key", GOLDEN)
def test_values_that_kubernetes_encrypted_are_decrypted(key: str, folder: Path) -> None:
    opened = encryption(folder, *KUBERNETES).open(key.encode(), base64.b64decode(GOLDEN[key]))
    kind = ServedKinds().of_resource(key.split("/")[2])
    if not kind.is_json:
        raw = storage.read(kind, KeyValue(key=key.encode(), value=opened.value))
        assert storage.decode(kind, raw, 1).data == {"a": "b"}
    else:
        assert b"golden" in opened.value
    assert not opened.stale


@given(value=st.binary(max_size=100), damage=st.data())
@pytest.mark.parametrize("name", ["aesgcm", "aescbc", "secretbox"])
def test_a_value_round_trips_and_damage_raises_only_the_expected_error(
    name: str, value: bytes, damage: st.DataObject, folder: Path
) -> None:
    ours = encryption(folder, rule("secrets", provider(name, key1=KEY)))
    sealed = ours.seal(PLACE, value)
    assert sealed.startswith(f"k8s:enc:{name}:v1:key1:".encode())
    assert ours.open(PLACE, sealed) == (value, False)
    at = damage.draw(st.integers(0, len(sealed) - 1))
    broken = damage.draw(st.sampled_from([sealed[:at], sealed[:at] + bytes([sealed[at] ^ 1]) + sealed[at + 1 :]]))
    try:
        found = ours.open(PLACE, broken).value
    except ClosedError:
        return
    assert name == "aescbc"  # this provider does not authenticate its data
    assert found != value


def test_a_value_moved_to_another_key_is_not_read(folder: Path) -> None:
    ours = encryption(folder, rule("secrets", provider("aesgcm", key1=KEY)))
    with pytest.raises(ClosedError, match="'aesgcm', key 'key1' cannot decrypt it"):
        ours.open(PLACE + b"b", ours.seal(PLACE, b"x"))


def test_the_first_key_encrypts_and_all_keys_decrypt(folder: Path) -> None:
    before = encryption(folder, rule("secrets", provider("aescbc", old=OTHER))).seal(PLACE, b"x")
    now = encryption(folder, rule("secrets", provider("aesgcm", new=KEY), provider("aescbc", old=OTHER), IDENTITY))
    assert now.seal(PLACE, b"x").startswith(b"k8s:enc:aesgcm:v1:new:")
    assert now.open(PLACE, before) == (b"x", True)
    assert now.open(PLACE, b"x") == (b"x", True)
    decrypting = encryption(folder, rule("secrets", IDENTITY, provider("aescbc", old=OTHER)))
    assert decrypting.seal(PLACE, b"x") == b"x"
    assert decrypting.open(PLACE, before) == (b"x", True)


def test_a_plain_value_is_refused_where_identity_is_not_listed(folder: Path) -> None:
    with pytest.raises(ClosedError, match="not encrypted"):
        encryption(folder, rule("secrets", provider("aesgcm", key1=KEY))).open(PLACE, b"k8s\0planted")


@pytest.mark.parametrize(
    ("resources", "encrypted"),
    [
        ("*.*", "secrets/d/a deployments/d/a ingress/d/a ships.example.com/d/a"),
        ("*.", "secrets/d/a controllers/d/a events/d/a"),
        ("*.apps", "deployments/d/a"),
        ("events", "events/d/a"),
        ("ingresses.networking.k8s.io", "ingress/d/a"),
        ("ships.example.com", "ships.example.com/d/a"),
    ],
)
def test_resources_are_named_as_in_kubernetes(resources: str, encrypted: str, folder: Path) -> None:
    ours = encryption(folder, rule(resources, provider("aesgcm", key1=KEY)))
    places = {
        "secrets/d/a": "secrets/d/a", "controllers/d/a": "controllers/d/a", "deployments/d/a": "deployments/d/a",
        "ingress/d/a": "ingress/d/a", "ships.example.com/d/a": "example.com/ships/d/a",
        "events/d/a": "events/d/a",
    }  # fmt: skip
    found = {name for name, place in places.items() if ours.seal(f"/registry/{place}".encode(), b"x") != b"x"}
    assert found >= set(encrypted.split())
    assert resources == "*.*" or found == set(encrypted.split())
    assert ours.seal(b"/quarterdeck/leader", b"x") == b"x"


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("kind: Pod", "line 1: apiVersion: Unsupported value"),
        ("resources: []", "line 3: resources: Required value: at least one resource is required"),
        ("resources:\n- resources: [secrets]", r"line 4: resources\[0\].providers: Required value: at least one"),
        ("resources:\n- resources: [secrets]\n  providers:\n  - kms: {name: x}", "line 6: .*kms: Forbidden: key manag"),
        ("resources:\n- resources: [secrets]\n  providers:\n  - rot13: {}", "line 6: .*does not contain any of"),
        ("resources:\n- resources: [secrets]\n  providers:\n  - {identity: {}, aesgcm: {}}", "line 6: .*more than one"),
        (
            "resources:\n- resources: [secrets]\n  providers:\n  - aesgcm:\n      keys: [{name: a, secret: c2hvcnQ=}]",
            r"line 7: resources\[0\].providers\[0\].aesgcm.keys\[0\].secret: .*got 5, expected one of \[16 24 32\]",
        ),
        ("resources:\n- resources: ['*']\n  providers: [identity: {}]", "line 4: .*use '\\*.' to encrypt"),
        ("resources:\n- resources: [secrets, '*.']\n  providers: [identity: {}]", "overlapping resources"),
        (
            f"resources:\n- {{resources: ['*.*'], {PLAIN}}}\n- {{resources: [secrets], {PLAIN}}}",
            r'line 5: .*"secrets" is masked by earlier rule "\*.\*"',
        ),
        ("resources: {", "not valid YAML: line 4"),
        ("resources: 3\n", "line 3: resources: Invalid value: must be a list"),
    ],
)
def test_an_invalid_file_is_refused_with_line_and_reason(text: str, said: str, tmp_path: Path) -> None:
    file = tmp_path / "e.yaml"
    head = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\n" if "kind: Pod" not in text else ""
    file.write_text(head + text)
    with pytest.raises(ConfigError, match=f"e.yaml.*{said}"):
        Encryption.read(file)


def test_an_error_never_quotes_a_secret_of_the_file(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        encryption(tmp_path, rule("secrets", provider("aesgcm", key1="hush!")))
    assert "must be base64" in str(caught.value)
    assert "hush" not in str(caught.value)
    for secret in ("!hush", "*hush", "!!int hush"):
        (tmp_path / "e.yaml").write_text(f"secret: {secret}\n")
        with pytest.raises(ConfigError, match=r"e\.yaml: not valid YAML") as caught:
            Encryption.read(tmp_path / "e.yaml")
        assert "hush" not in str(caught.value)


def test_a_truncated_file_never_yields_a_different_key(tmp_path: Path) -> None:
    """32 bytes in base64 that are cut after two thirds are a valid key of 24 bytes."""
    whole = (
        "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources:\n- resources: [secrets]\n"
        f"  providers:\n  - aesgcm:\n      keys:\n      - name: key1\n        secret: {KEY}\n  - identity: {{}}\n"
    )
    file, sealed = (
        tmp_path / "e.yaml",
        encryption(tmp_path, rule("secrets", provider("aesgcm", key1=KEY))).seal(PLACE, b"x"),
    )
    taken = 0
    for length in range(whole.index("secret: "), len(whole) + 1):
        file.write_text(whole[:length])
        try:
            found = Encryption.read(file)
        except ConfigError:
            continue
        taken += 1
        assert found.open(PLACE, sealed).value == b"x"
    assert taken >= 2


# -- encryption in a replica ------------------------------------------------------------------------------------------


def restarted(cluster: Cluster, ours: Encryption) -> None:
    store = EncryptedStore(cluster.kv, ours)
    cluster.api = ApiServer(store, clock=cluster.clock, rand=SeededRand(7))


async def stored(cluster: Cluster, key: bytes) -> bytes:
    return (await cluster.kv.range(etcd.RangeRequest(key=key))).kvs[0].value


SECRET = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}, "data": {"p": "b3Blbg=="}}


async def test_encrypted_objects_can_be_written_listed_watched_and_changed(folder: Path) -> None:
    cluster = await Cluster().start()
    restarted(cluster, encryption(folder, rule("*.*", provider("aesgcm", key1=KEY), IDENTITY)))
    start = str(cluster.kv.revision)
    await cluster.create(config_map("a", k="1"))
    await cluster.update(config_map("a", k="2"))
    await cluster.apply(SECRET)
    assert (await stored(cluster, b"/registry/configmaps/default/a")).startswith(b"k8s:enc:aesgcm:v1:key1:")
    assert (await cluster.get("configmaps", "a")).data == {"k": "2"}
    assert fields_of(await cluster.get("secrets", "a"))["data"] == {"p": "b3Blbg=="}
    assert await cluster.names("configmaps") == ["a"]
    async with watch(cluster, "configmaps", resource_version=start) as events:
        seen = [(await events.event()).object.config_map.data["k"] for _ in range(2)]
    assert seen == ["1", "2"]


async def test_every_watch_gets_an_encrypted_object(folder: Path) -> None:
    """All watches share one event of the store, so the first watch must not decrypt that event in place."""
    cluster = await Cluster().start()
    restarted(cluster, encryption(folder, rule("configmaps", provider("aesgcm", key1=KEY))))
    start = str(cluster.kv.revision)
    asked = {"resource_version": start, "label_selector": "!hidden"}
    async with watch(cluster, **asked) as one, watch(cluster, **asked) as other:
        await cluster.create(config_map("a", k="1"))
        seen = [(await events.event()).object.config_map.data["k"] for events in (one, other)]
    assert seen == ["1", "1"]


async def test_other_tasks_run_while_a_long_list_is_decrypted(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CooperativeLoop, "are_over", True)  # each value takes a whole slice, on a machine of any speed
    cluster = await Cluster().start()
    store = EncryptedStore(cluster.kv, encryption(folder, rule("secrets", provider("aesgcm", key1=KEY))))
    for number in range(8):
        await store.put(etcd.PutRequest(key=PLACE + b"%d" % number, value=b"x" * 600_000))
    listed = asyncio.create_task(store.range(etcd.RangeRequest(key=PLACE, range_end=PLACE + b"z", serializable=True)))
    turns = 0
    while not listed.done():
        await asyncio.sleep(0)
        turns += 1
    assert [len(kv.value) for kv in listed.result().kvs] == [600_000] * 8
    assert turns > 4


async def test_replacing_an_object_by_itself_writes_it_with_the_new_key(folder: Path) -> None:
    """This is how keys are rotated. Without a new key, such a write changes nothing."""
    cluster = await Cluster().start()
    restarted(cluster, encryption(folder, rule("configmaps", provider("aesgcm", old=OTHER))))
    made = await cluster.create(config_map("a", k="1"))
    restarted(cluster, encryption(folder, rule("configmaps", provider("aesgcm", new=KEY, old=OTHER))))
    renewed = await cluster.update(made)
    assert renewed.metadata.resourceVersion != made.metadata.resourceVersion
    assert (await stored(cluster, b"/registry/configmaps/default/a")).startswith(b"k8s:enc:aesgcm:v1:new:")
    assert (await cluster.update(renewed)).metadata.resourceVersion == renewed.metadata.resourceVersion


@pytest.mark.parametrize("configured", [True, False])
async def test_a_value_that_no_key_decrypts_does_not_affect_other_values(configured: bool, folder: Path) -> None:
    cluster = await Cluster().start()
    lost = encryption(folder, rule("secrets", provider("aesgcm", lost=OTHER)))
    await cluster.put_raw(PLACE, lost.seal(PLACE, b"x"))
    if configured:
        restarted(cluster, encryption(folder, rule("*.*", provider("aesgcm", key1=KEY), IDENTITY)))
    await cluster.apply({**SECRET, "metadata": {"name": "b"}})
    assert await cluster.names("secrets") == ["b"]
    why = "encrypted by 'aesgcm', key 'lost'" if configured else "no --encryption-provider-config here"
    with pytest.raises(UnreadableError, match=f"/registry/secrets/default/a is not a valid .*{why}"):
        await cluster.get("secrets", "a")
    await cluster.delete("secrets", "a")
    assert await cluster.names("secrets") == ["b"]


@pytest.mark.parametrize("configured", [True, False])
async def test_a_replica_without_the_key_of_a_pod_does_not_treat_it_as_deleted(configured: bool, folder: Path) -> None:
    """Otherwise the replica's agents would end the pod, and its controllers would create another one."""
    cluster = Cluster()
    with_key = Cluster(join=cluster, name="r2", seed=2)
    await cluster.start()
    await cluster.create(pod("p"))
    start = str(cluster.kv.revision)
    restarted(with_key, encryption(folder, rule("*.*", provider("aesgcm", key1=KEY), IDENTITY)))
    await with_key.patch("pods", "p", {"metadata": {"labels": {"a": "b"}}})
    if configured:  # the two replicas have different keys
        restarted(cluster, encryption(folder, rule("*.*", provider("aesgcm", key1=OTHER), IDENTITY)))
    with pytest.raises(UnavailableError, match="all replicas need the same keys"):
        await cluster.names("pods")
    async with watch(cluster, "pods", resource_version=start) as events:
        with pytest.raises(ExpiredError, match=r"default/p.*: list again"):
            await events.event()
    assert await with_key.names("pods") == ["p"]
    await cluster.delete("pods", "p")
    assert await cluster.names("pods") == []


async def test_the_placeholder_of_an_undecrypted_value_cannot_be_written_back(folder: Path) -> None:
    """A client that copies values from one key to another would lose the value."""
    cluster = await Cluster().start()
    await cluster.put_raw(PLACE, encryption(folder, rule("secrets", provider("aesgcm", lost=OTHER))).seal(PLACE, b"x"))
    store = EncryptedStore(cluster.kv, encryption(folder, rule("*.*", provider("aesgcm", key1=KEY), IDENTITY)))
    found = (await store.range(etcd.RangeRequest(key=PLACE))).kvs[0]
    with pytest.raises(StatusError, match="could not be decrypted, so it cannot be written back"):
        await store.put(etcd.PutRequest(key=PLACE, value=found.value))
