"""MembersClient with the answers of a fake cluster: promoting a learner that is not ready yet."""

from __future__ import annotations

import pytest

from controlplane.base.errors import Code
from controlplane.client.members_client import MembersClient
from controlplane.kube.errors import ApiError, UnavailableError
from tests.unit.client.members_client_support import Impatient

BEHIND = "etcdserver: can only promote a learner member which is in sync with leader"
UNSTARTED = "etcdserver: re-configuration failed due to not enough started members"
NO_LEARNER = "etcdserver: can only promote a learner member"


class Asked(MembersClient):
    """A client that answers promotions with these in turn. An error refuses the promotion, and None accepts it."""

    def __init__(self, *answers: ApiError | None) -> None:
        super().__init__([])
        self.answers = list(answers)

    async def promote(self, member_id: int) -> None:
        assert member_id == 7
        if (answer := self.answers.pop(0)) is not None:
            raise answer


def refused(text: str, code: Code = Code.FAILED_PRECONDITION) -> ApiError:
    return ApiError(code, text)


async def test_a_learner_is_promoted_once_it_has_started_and_caught_up() -> None:
    client = Asked(
        refused(UNSTARTED), UnavailableError(Code.UNAVAILABLE, "etcdserver: unhealthy cluster"), refused(BEHIND), None
    )
    clock = Impatient()
    await client.promote_within(7, 60.0, clock)
    assert client.answers == []
    assert 0 < clock.monotonic() - 1_000.0 < 60


async def test_after_the_timeout_the_last_refusal_is_raised() -> None:
    clock = Impatient()
    with pytest.raises(ApiError, match="in sync"):
        await Asked(*(refused(BEHIND) for _ in range(100))).promote_within(7, 10.0, clock)
    assert 10 <= clock.monotonic() - 1_000.0 < 11


async def test_without_a_timeout_the_promotion_is_tried_once() -> None:
    client = Asked(refused(BEHIND), None)
    with pytest.raises(ApiError, match="in sync"):
        await client.promote_within(7, 0, Impatient())
    assert client.answers == [None]


async def test_a_permanent_refusal_is_raised_at_once() -> None:
    for refusal in (refused("etcdserver: member not found", Code.NOT_FOUND), refused(NO_LEARNER)):
        client = Asked(refusal, None)
        with pytest.raises(ApiError, match=refusal.message):
            await client.promote_within(7, 60.0, Impatient())
        assert client.answers == [None]


async def test_a_promotion_with_an_unknown_outcome_succeeds_if_the_member_is_already_a_voter() -> None:
    lost = UnavailableError(Code.UNAVAILABLE, "etcdserver: request timed out", unknown_outcome=True)
    await Asked(lost, refused(NO_LEARNER)).promote_within(7, 60.0, Impatient())
