"""A follower of a topic has the publisher's entries, or notices that it has not."""

from __future__ import annotations

import random

import pytest

from controlplane.node_views.topics import Subscription, Topic, TopicMismatchError
from controlplane.pb.quarterdeck.internal.v1.views_pb2 import ViewUpdate

LONG = random.Random(1).randbytes(5_000)


def subscribed(topic: Topic, follower: Topic | None = None) -> Subscription:
    subscription = Subscription({topic.name: follower.held()} if follower else {}, lambda: None)
    subscription.add(topic)
    return subscription


def deliver(subscription: Subscription, follower: Topic) -> int:
    """Apply the unsent updates, and return their size."""
    data = b"".join(subscription.take())
    for update in ViewUpdate.FromString(data).topics:
        follower.apply(update)
    return len(data)


def data_of(topic: Topic) -> dict[str, bytes]:
    return {key: entry.data for key, entry in topic.entries.items()}


def published(**entries: bytes) -> Topic:
    topic = Topic("t")
    for version, (key, data) in enumerate(entries.items(), 1):
        topic.put(key, data, version)
    topic.publish()
    return topic


@pytest.mark.parametrize("seed", range(20))
def test_a_follower_that_reconnects_at_random_has_the_published_entries(seed: int) -> None:
    rand, topic, follower, wanted = random.Random(seed), Topic("t"), Topic("t"), {}
    subscription = subscribed(topic)
    for version in range(1, 300):
        key = rand.choice("abcdefgh")
        wanted[key] = rand.choice([None, b"", b"short", LONG, LONG + b"%d" % version])
        topic.put(key, wanted[key], version)
        if rand.random() < 0.1:
            subscription.close()
            subscription = subscribed(topic, follower)
        if rand.random() < 0.4:
            topic.publish()
            if rand.random() < 0.7:
                deliver(subscription, follower)
                assert data_of(follower) == {key: data for key, data in wanted.items() if data is not None}


def test_a_small_change_of_a_large_entry_is_small_and_is_encoded_once() -> None:
    topic, follower = published(a=LONG), Topic("t")
    first, second = subscribed(topic), subscribed(topic)
    deliver(first, follower)
    second.take()
    topic.put("a", LONG[:100] + b"new" + LONG[100:], 2)
    topic.publish()
    assert first._unsent[0] is second._unsent[0]
    assert deliver(first, follower) < 200


def test_another_publisher_sends_only_the_entries_that_the_follower_lacks() -> None:
    follower = Topic("t")
    deliver(subscribed(published(a=LONG, gone=b"1", b=b"2")), follower)
    other = published(a=LONG, gone=b"1", b=b"2", c=b"3")
    other.put("gone", None)
    other.publish()
    assert deliver(subscribed(other, follower), follower) < 100
    assert data_of(follower) == {"a": LONG, "b": b"2", "c": b"3"}


def test_a_follower_refuses_the_update_of_another_history_and_keeps_its_entries() -> None:
    follower = Topic("t")
    deliver(subscribed(published(a=b"before the restore", b=b"2")), follower)
    with pytest.raises(TopicMismatchError):
        deliver(subscribed(published(a=b"after the restore", b=b"3"), follower), follower)
    assert data_of(follower) == {"a": b"before the restore", "b": b"2"}


def test_a_follower_that_does_not_read_overflows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controlplane.node_views.topics._UNSENT_BYTES_MAX", 10_000)
    subscription = subscribed(topic := published())
    for number in range(2):
        assert not subscription.has_overflowed
        topic.put(str(number), LONG)
        topic.publish()
    topic.put("last", b"")
    topic.publish()
    assert subscription.has_overflowed
    assert not subscription.take()
