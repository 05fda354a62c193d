"""Errors with which the store refuses requests. Codes and texts are etcd's, because clients compare them.

Source: etcd api/v3rpc/rpctypes/error.go. Functions create the errors, so that requests do not share a traceback.

Never change a text. Replicas hash the text of a refused write, and replicas of two versions must agree on the hash
during an upgrade. This includes the reasons that are passed to :func:`malformed` and :func:`restore_refused`,
and so the texts of ``snapshot``.
"""

from __future__ import annotations

from typing import Final

from controlplane.base.errors import Code, QuarterdeckError, StatusError

#: The store may have forgotten the request's id, so the outcome is unknown. etcd clients treat this text as a timeout.
FORGOTTEN_TEXT: Final = "etcdserver: request timed out"


class CompactedError(QuarterdeckError):
    """A watcher needs events that compaction removed. A new watch may start at ``compact_revision``. ``reason`` is
    empty, unless a restore has replaced these events."""

    def __init__(self, compact_revision: int, reason: str = "") -> None:
        super().__init__(f"required revision has been compacted, compact_revision={compact_revision}")
        self.compact_revision = compact_revision
        self.reason = reason


def empty_key() -> StatusError:
    return StatusError(Code.INVALID_ARGUMENT, "etcdserver: key is not provided")


def key_not_found() -> StatusError:
    return StatusError(Code.INVALID_ARGUMENT, "etcdserver: key not found")


def value_provided() -> StatusError:
    return StatusError(Code.INVALID_ARGUMENT, "etcdserver: value is provided")


def lease_provided() -> StatusError:
    return StatusError(Code.INVALID_ARGUMENT, "etcdserver: lease is provided")


def too_many_ops() -> StatusError:
    return StatusError(Code.INVALID_ARGUMENT, "etcdserver: too many operations in txn request")


def reads_too_much(keys: int, limit: int) -> StatusError:
    """This limit is specific to this project. etcd has no such limit."""
    return StatusError(
        Code.INVALID_ARGUMENT,
        f"quarterdeck: a transaction that writes may read {limit} keys, these ranges have {keys}: read them before it, "
        "and compare their mod_revision in it",
    )


def duplicate_key() -> StatusError:
    return StatusError(Code.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request")


def invalid_sort_option() -> StatusError:
    return StatusError(Code.INVALID_ARGUMENT, "etcdserver: invalid sort option")


def request_too_large() -> StatusError:
    return StatusError(Code.INVALID_ARGUMENT, "etcdserver: request is too large")


def lease_not_found() -> StatusError:
    return StatusError(Code.NOT_FOUND, "etcdserver: requested lease not found")


def lease_exists() -> StatusError:
    return StatusError(Code.FAILED_PRECONDITION, "etcdserver: lease already exists")


def lease_ttl_too_large() -> StatusError:
    return StatusError(Code.OUT_OF_RANGE, "etcdserver: too large lease TTL")


def compacted() -> StatusError:
    return StatusError(Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")


def future_revision() -> StatusError:
    return StatusError(Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision")


def not_leader() -> StatusError:
    return StatusError(Code.FAILED_PRECONDITION, "etcdserver: not leader")


def no_space() -> StatusError:
    return StatusError(Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded")


def corrupt() -> StatusError:
    return StatusError(Code.DATA_LOSS, "etcdserver: corrupt cluster")


def malformed(what: str) -> StatusError:
    """This project's proposers never make such a command."""
    return StatusError(Code.INVALID_ARGUMENT, f"quarterdeck: malformed command: {what}")


def forgotten() -> StatusError:
    """The request may have been applied and its id forgotten. It is refused, because applying it twice would be
    worse."""
    return StatusError(Code.UNAVAILABLE, FORGOTTEN_TEXT, unknown_outcome=True)


def restore_under_way(id: bytes, revision: int) -> StatusError:
    return StatusError(
        Code.FAILED_PRECONDITION,
        f"quarterdeck: restore {id.hex()} of a snapshot of revision {revision} is under way; it ends by itself when "
        "nothing of it comes for a minute",
    )


def no_such_restore(id: bytes) -> StatusError:
    return StatusError(Code.NOT_FOUND, f"quarterdeck: there is no restore {id.hex()} under way: it was given up")


def restore_refused(why: str) -> StatusError:
    """The restore was given up, and the state is unchanged."""
    return StatusError(Code.ABORTED, f"quarterdeck: the restore was given up and nothing was changed: {why}")


#: These two errors mean that the proposer had an old version of the auth store. They must never be remembered as the
#: answer to a request.
OLD_REVISION_TEXT: Final = "etcdserver: revision of auth store is old"
USER_EMPTY_TEXT: Final = "etcdserver: user name is empty"


def user_empty() -> StatusError:
    """Authentication is enabled and the caller gave no user name, or a user without a name is to be created."""
    return StatusError(Code.INVALID_ARGUMENT, USER_EMPTY_TEXT)


def old_revision() -> StatusError:
    return StatusError(Code.INVALID_ARGUMENT, OLD_REVISION_TEXT)


def permission_denied() -> StatusError:
    return StatusError(Code.PERMISSION_DENIED, "etcdserver: permission denied")


def invalid_token() -> StatusError:
    return StatusError(Code.UNAUTHENTICATED, "etcdserver: invalid auth token")


def authentication_failed() -> StatusError:
    """This error is the same for an unknown user, a user without a password, and a wrong password."""
    return StatusError(Code.INVALID_ARGUMENT, "etcdserver: authentication failed, invalid user ID or password")


def not_enabled() -> StatusError:
    return StatusError(Code.FAILED_PRECONDITION, "etcdserver: authentication is not enabled")


def invalid_management() -> StatusError:
    """The change would lock out the last administrator, or the range of a permission is empty."""
    return StatusError(Code.INVALID_ARGUMENT, "etcdserver: invalid auth management")


def role_empty() -> StatusError:
    return StatusError(Code.INVALID_ARGUMENT, "etcdserver: role name is empty")


def permission_not_given() -> StatusError:
    return StatusError(Code.INVALID_ARGUMENT, "etcdserver: permission not given")


def root_user_missing() -> StatusError:
    return StatusError(Code.FAILED_PRECONDITION, "etcdserver: root user does not exist")


def root_role_missing() -> StatusError:
    return StatusError(Code.FAILED_PRECONDITION, "etcdserver: root user does not have root role")


def user_exists() -> StatusError:
    return StatusError(Code.FAILED_PRECONDITION, "etcdserver: user name already exists")


def user_not_found() -> StatusError:
    return StatusError(Code.FAILED_PRECONDITION, "etcdserver: user name not found")


def role_exists() -> StatusError:
    return StatusError(Code.FAILED_PRECONDITION, "etcdserver: role name already exists")


def role_not_found() -> StatusError:
    return StatusError(Code.FAILED_PRECONDITION, "etcdserver: role name not found")


def role_not_granted() -> StatusError:
    return StatusError(Code.FAILED_PRECONDITION, "etcdserver: role is not granted to the user")


def permission_not_granted() -> StatusError:
    return StatusError(Code.FAILED_PRECONDITION, "etcdserver: permission is not granted to the role")


def name_too_long(limit: int) -> StatusError:
    """This limit is specific to this project. etcd has no such limit."""
    return StatusError(Code.INVALID_ARGUMENT, f"quarterdeck: the name is too long, the limit is {limit} characters")


def too_many(what: str, limit: int) -> StatusError:
    """These limits are specific to this project. etcd has no such limits."""
    return StatusError(Code.RESOURCE_EXHAUSTED, f"quarterdeck: too many {what}, the limit is {limit}")
