"""All limits of the system, with their names and units. An error about a limit contains the limit's name."""

from __future__ import annotations

from typing import Final

__all__ = [
    "ANNOTATIONS_BYTES_MAX",
    "AUTH_NAME_CHARS_MAX",
    "AUTH_PERMISSIONS_PER_ROLE_MAX",
    "AUTH_ROLES_MAX",
    "AUTH_USERS_MAX",
    "BATCH_BYTES_MAX",
    "BATCH_PROPOSALS_MAX",
    "DEDUP_BYTES_MAX",
    "DEDUP_ENTRIES_MAX",
    "FRAME_BYTES_MAX",
    "GRPC_RECV_BYTES_MAX",
    "INBOX_BYTES_MAX",
    "INBOX_MESSAGES_MAX",
    "LEASE_TTL_S_MAX",
    "LIST_PAGE_MAX",
    "MIB",
    "OBJECT_BYTES_MAX",
    "PEER_QUEUE_BYTES_MAX",
    "PROPOSALS_PENDING_MAX",
    "QUOTA_BYTES_DEFAULT",
    "REQUEST_BYTES_MAX",
    "REQUEST_S_MAX",
    "RESTORE_REVISIONS",
    "SLOW_REQUEST_S",
    "STALLED_S_MAX",
    "TXN_OPS_MAX",
    "UNREAD_S_MAX",
    "WATCHERS_MAX",
    "WATCH_BUFFER_EVENTS_MAX",
]

MIB: Final = 1024 * 1024

#: Size of one client write (etcd's --max-request-bytes default).
REQUEST_BYTES_MAX: Final = 3 * MIB // 2
#: gRPC receive limit of a replica: the request limit, and space for the message around the request.
GRPC_RECV_BYTES_MAX: Final = 4 * MIB
#: Size of one stored API object. A request that writes it also needs space for the key, comparisons and a quota.
OBJECT_BYTES_MAX: Final = REQUEST_BYTES_MAX - 64 * 1024
#: Total size of the keys and values of one object's annotations (Kubernetes' TotalAnnotationSizeLimitB).
ANNOTATIONS_BYTES_MAX: Final = 256 * 1024
#: Operations in one branch of a transaction (etcd's --max-txn-ops).
TXN_OPS_MAX: Final = 128
#: Maximum size of the state (etcd's --quota-backend-bytes default).
QUOTA_BYTES_DEFAULT: Final = 2 * 1024 * MIB
#: A restore adds this number to the snapshot's revision. So the new revisions exceed all revisions that clients of the
#: old cluster have seen. The number covers 27 hours at 10,000 writes a second.
RESTORE_REVISIONS: Final = 1_000_000_000
#: Time limit for a write request and all its webhook calls, as in Kubernetes.
REQUEST_S_MAX: Final = 34.0
#: Time for which a client may read nothing of a list, or of the first objects of a watch. Then its request ends.
UNREAD_S_MAX: Final = 60.0
#: Time for which a client may read nothing after the end of any other answer. Then its connection is aborted.
STALLED_S_MAX: Final = 600.0
#: Requests that take longer are logged.
SLOW_REQUEST_S: Final = 0.5
#: Size of one Raft log entry (a batch of proposals). At least one request always fits.
BATCH_BYTES_MAX: Final = 4 * MIB
#: Proposals in one batch.
BATCH_PROPOSALS_MAX: Final = 512
#: Number of writes that wait on one replica. Further writes are refused with ResourceExhausted.
PROPOSALS_PENDING_MAX: Final = 5_000
#: Size of one frame between replicas.
FRAME_BYTES_MAX: Final = 16 * MIB
#: Bytes queued for one peer. Further frames are dropped, and Raft sends them again.
PEER_QUEUE_BYTES_MAX: Final = 64 * MIB
#: Number and total size of messages from peers that wait for a replica. Further messages are dropped, and Raft
#: sends them again.
INBOX_MESSAGES_MAX: Final = 16_384
INBOX_BYTES_MAX: Final = 64 * MIB
#: Number of request ids, with their replies, that the store keeps so that a retry takes effect only once.
DEDUP_ENTRIES_MAX: Final = 50_000
#: Total size of these replies.
DEDUP_BYTES_MAX: Final = 64 * MIB
#: Number of watches on one replica, and of undelivered events that one watch may buffer. A watch with more events
#: gets them from the history.
WATCHERS_MAX: Final = 100_000
WATCH_BUFFER_EVENTS_MAX: Final = 1_000
#: Maximum TTL of a lease in seconds (etcd's limit).
LEASE_TTL_S_MAX: Final = 9_000_000_000
#: Number of users and roles of the etcd API, and of permissions of one role. Every replica keeps them in memory, and
#: every snapshot contains all of them.
AUTH_USERS_MAX: Final = 10_000
AUTH_ROLES_MAX: Final = 10_000
AUTH_PERMISSIONS_PER_ROLE_MAX: Final = 1_000
#: Length of a user's or role's name. A token contains the user's name, and is sent as gRPC metadata.
AUTH_NAME_CHARS_MAX: Final = 1_024
#: Number of objects in one page of a list, if the client sets no limit.
LIST_PAGE_MAX: Final = 500
