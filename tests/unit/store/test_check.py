"""Requests that are refused before they are proposed: one test for each rule, with etcd's code and message."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from controlplane.base.errors import Code, StatusError
from controlplane.base.limits import LEASE_TTL_S_MAX, TXN_OPS_MAX
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Command
from controlplane.store.store import Store
from controlplane.store.txn import check_range, check_txn, is_read_only
from tests.unit.store.support import calls_of, check, delete_op, put_op, range_op


def nested(*ops: e.RequestOp, otherwise: tuple[e.RequestOp, ...] = ()) -> e.RequestOp:
    return e.RequestOp(request_txn=e.TxnRequest(success=ops, failure=otherwise))


def txn(*ops: e.RequestOp) -> Command:
    return Command(txn=e.TxnRequest(success=ops))


@pytest.mark.parametrize(
    ("command", "code", "message"),
    [
        pytest.param(Command(put=e.PutRequest()), 3, "key is not provided", id="put-empty-key"),
        pytest.param(
            Command(put=e.PutRequest(key=b"a", value=b"v", ignore_value=True)), 3, "value is provided", id="value"
        ),
        pytest.param(
            Command(put=e.PutRequest(key=b"a", lease=1, ignore_lease=True)), 3, "lease is provided", id="lease"
        ),
        pytest.param(Command(delete_range=e.DeleteRangeRequest()), 3, "key is not provided", id="delete-empty-key"),
        pytest.param(txn(put_op(b"")), 3, "key is not provided", id="txn-put-empty-key"),
        pytest.param(txn(range_op(b"")), 3, "key is not provided", id="txn-range-empty-key"),
        pytest.param(
            Command(txn=e.TxnRequest(compare=[e.Compare()])), 3, "key is not provided", id="compare-empty-key"
        ),
        pytest.param(txn(e.RequestOp()), 3, "key not found", id="txn-empty-op"),
        pytest.param(
            txn(*[range_op(b"a")] * (TXN_OPS_MAX + 1)), 3, "too many operations in txn request", id="too-many-ops"
        ),
        pytest.param(
            txn(*[nested(*[range_op(b"a")] * (TXN_OPS_MAX - 1))] * 2),
            3,
            "too many operations in txn request",
            id="nested-ops-share-the-limit",
        ),
        pytest.param(txn(put_op(b"a"), put_op(b"a")), 3, "duplicate key given in txn request", id="put-twice"),
        pytest.param(
            txn(put_op(b"b"), delete_op(b"a", b"c")), 3, "duplicate key given in txn request", id="in-deleted"
        ),
        pytest.param(txn(put_op(b"a"), nested(put_op(b"a"))), 3, "duplicate key given in txn request", id="nested-put"),
        pytest.param(
            txn(nested(put_op(b"a")), nested(put_op(b"a"))), 3, "duplicate key given in txn request", id="siblings"
        ),
        pytest.param(
            txn(put_op(b"a"), nested(otherwise=(delete_op(b"a"),))),
            3,
            "duplicate key given in txn request",
            id="nested-delete",
        ),
        pytest.param(
            Command(lease_grant=e.LeaseGrantRequest(ID=1, TTL=LEASE_TTL_S_MAX + 1)), 11, "too large lease TTL", id="ttl"
        ),
    ],
)
def test_an_invalid_request_is_refused_with_etcds_code_and_message(command: Command, code: int, message: str) -> None:
    with pytest.raises(StatusError) as caught:
        check(command)
    assert (caught.value.code, caught.value.message) == (code, f"etcdserver: {message}")


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(txn(*[range_op(b"a")] * TXN_OPS_MAX), id="ops-at-the-limit"),
        pytest.param(txn(put_op(b"c"), delete_op(b"a", b"c")), id="put-beside-deleted"),
        pytest.param(txn(delete_op(b"a", b"c"), delete_op(b"b")), id="delete-twice"),
        pytest.param(txn(delete_op(b"a", b"\0"), put_op(b"b")), id="put-after-all-from-a-key-on-were-deleted"),
        pytest.param(txn(nested(put_op(b"a"), otherwise=(put_op(b"a"),))), id="either-branch"),
        pytest.param(txn(nested(put_op(b"a")), nested(delete_op(b"a"))), id="sibling-put-then-delete"),
        pytest.param(Command(lease_grant=e.LeaseGrantRequest(ID=1, TTL=LEASE_TTL_S_MAX)), id="ttl-at-the-limit"),
    ],
)
def test_a_valid_request_is_accepted(command: Command) -> None:
    check(command)


def test_a_lease_without_id_is_refused() -> None:
    with pytest.raises(StatusError) as caught:
        check(Command(lease_grant=e.LeaseGrantRequest(TTL=5)))
    assert caught.value.code == Code.INVALID_ARGUMENT


def test_an_unknown_sort_option_is_refused() -> None:
    request = e.RangeRequest.FromString(b"\x0a\x01a\x28\x09")
    with pytest.raises(StatusError, match="invalid sort option"):
        check_range(request)


def test_only_a_transaction_without_any_write_is_a_read() -> None:
    assert is_read_only(e.TxnRequest(success=[range_op(b"a"), nested(range_op(b"b"))]))
    assert not is_read_only(e.TxnRequest(failure=[put_op(b"a")]))
    assert not is_read_only(e.TxnRequest(success=[nested(otherwise=(delete_op(b"a"),))]))
    assert list(Store().read_txn(e.TxnRequest(success=[range_op(b"a")]))) == []
    with pytest.raises(StatusError):
        Store().read_txn(e.TxnRequest(success=[put_op(b"a")]))


def fan(width: int, *, to: bytes = b"") -> e.TxnRequest:
    """Nested transactions with puts and deletes, each of a different key."""
    many = [
        nested(put_op(b"p%d-%d" % (i, j)), delete_op(b"d%d-%d" % (i, j), to and b"d%d-%d" % (i, j) + to))
        for i in range(width)
        for j in range(width)
    ]
    return e.TxnRequest(success=[nested(*many[i : i + width]) for i in range(0, len(many), width)])


def test_checking_a_large_nested_transaction_takes_linear_time() -> None:
    """Regression: one transaction of 170 kB blocked a replica's event loop for half a minute."""
    small, big = fan(16), fan(32)
    assert calls_of(lambda: check_txn(big)) < 6 * calls_of(lambda: check_txn(small)) + 1_000


def slowly_refused(ops: Iterable[e.RequestOp]) -> tuple[list[bytes], list[e.DeleteRangeRequest]]:
    """Apply etcd's rule by comparing every operation with all others."""
    ops = list(ops)
    deleted = [op.request_delete_range for op in ops if op.HasField("request_delete_range")]
    puts: list[bytes] = []

    def check_keys(keys: list[bytes]) -> None:
        for key in keys:
            if key in puts or any(d.key <= key < (d.range_end or d.key + b"\0") for d in deleted):
                raise ValueError(key)

    for op in ops:
        if op.HasField("request_txn"):
            (then_puts, then_deleted), (else_puts, else_deleted) = (
                slowly_refused(branch) for branch in (op.request_txn.success, op.request_txn.failure)
            )
            check_keys(then_puts)
            check_keys(else_puts)
            puts += then_puts + else_puts
            deleted += then_deleted + else_deleted
    for op in ops:
        if op.HasField("request_put"):
            check_keys([op.request_put.key])
            puts.append(op.request_put.key)
    return puts, deleted


_KEYS = st.sampled_from([b"a", b"b", b"c", b"d", b"e", b"f", b"g", b"h"])
_OPS = st.recursive(
    st.lists(
        st.one_of(
            _KEYS.map(put_op),
            st.tuples(_KEYS, _KEYS | st.sampled_from([b"", b"\0"])).map(lambda keys: delete_op(*keys)),
        ),
        max_size=3,
    ),
    lambda inner: st.lists(
        st.one_of(
            _KEYS.map(put_op),
            _KEYS.map(delete_op),
            st.tuples(inner, inner).map(lambda two: nested(*two[0], otherwise=tuple(two[1]))),
        ),
        max_size=4,
    ),
    max_leaves=6,
)


@given(_OPS)
@settings(max_examples=300)
def test_overlapping_keys_are_detected_as_by_comparing_all_pairs(ops: list[e.RequestOp]) -> None:
    try:
        slowly_refused(ops)
        expected = True
    except ValueError:
        expected = False
    try:
        check_txn(e.TxnRequest(success=ops))
        accepted = True
    except StatusError:
        accepted = False
    assert accepted is expected
