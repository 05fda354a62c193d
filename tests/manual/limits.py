"""The page about limits. The numbers in its tables are the constants of the code."""

from __future__ import annotations

from collections.abc import Iterator

from controlplane.api import writes
from controlplane.api.admission import policies, reviews, webhook_calls
from controlplane.api.cel import program, syntax
from controlplane.api.extensions import admission_match, custom_schema
from controlplane.api.flow import control, queues
from controlplane.api.stored import conversion, shared_watches, versions
from controlplane.base import byte_limited_cache, limits
from controlplane.base.security import revocations
from controlplane.controllers import bulk_writes, pacing
from controlplane.etcd import history_limit, kv
from controlplane.kube import ingress_annotations, movable_addresses
from controlplane.kube.encoding import column_path, documents, structural
from controlplane.node_views import pod_objects, topics
from controlplane.node_views import policies as view_policies
from controlplane.qd.cli_common import manifests
from controlplane.qd.console import server as console
from controlplane.qd.console import workload as console_lists
from controlplane.qd.machine.movable import frames as address_frames
from controlplane.raft import core, spacing
from controlplane.replica import diagnosis_metrics, manager_process
from controlplane.rest import aggregator, flow, relay
from controlplane.rest import exec as rest_exec
from controlplane.rest import forward as rest_forward
from controlplane.store import txn
from controlplane.transport.h2 import server as h2_server
from controlplane.transport.h2 import shares
from controlplane.transport.ports import http, paced_port
from controlplane.transport.server import ServerOptions
from node.dns import dns_server
from node.images import archive, permissions, store, unpack
from node.ingress import answers as ingress_answers
from node.ingress import connections as ingress_connections
from node.ingress import exchange as ingress_exchange
from node.ingress import forward as ingress_forward
from node.ingress import server as ingress
from node.runtime import secret_memory, terminal_helper
from node.serving import exec as node_exec
from node.serving import forward as node_forward
from tests.manual.markdown import table

_HEAD = """# Limits

Plan a cluster with the first two sections and with [Sizing](../operating/sizing.md). The tables list all limits.

## Missing features

- **IPv6 and dual stack:** pods, Services and movable addresses use only IPv4.
- **Encryption between pods:** their traffic is neither encrypted nor authenticated.
- **OIDC, and webhooks for authentication or authorization:** use
  [certificates or service accounts](../operating/access.md), and RBAC.
- **KMS:** [encryption at rest](../operating/access.md#encryption-at-rest) reads its keys from a file.
- **User namespaces, AppArmor and SELinux:** on machines, `hostUsers: false` and own SELinux types need kubelets, and
  `appArmorProfile` needs containerd. Otherwise the pod [does not run](runtimes.md#protections).
- **ResourceClaims** are stored, but never allocated.
- **CSI drivers and device plugins**, as for GPUs, need [kubelets](../operating/stock-parts.md#kubelets).

## Sizes to plan for

- Every control-plane replica keeps the whole state in memory, with its history, up to [a quota](#store).
- Each node gets a /24 for its pods, so the default /16 allows 256 nodes. The range cannot change later.
- You can raise `--max-request-bytes` to 3 MiB. The data of a ConfigMap may have 1 MiB.
- History is kept for five minutes (`--auto-compaction-retention`). A watcher that is further behind must list again.
- A [large history](#load-on-a-replica) is compacted earlier. Its last 30 s stay, unless they exceed twice the limit.
  Large writes are slowed meanwhile, so that one client cannot fill the store. With a longer retention, a retention in
  revisions or `STORE=etcd`, there is no early compaction, and no write is slowed.
- Deleting very many keys at once [delays other writes](etcd-api.md#large-requests), so delete in parts.
- A [retry](grpc.md#request-ids) is recognized only as long as its request id is remembered."""

#: The code limits computations by steps. Users think in time.
_STEPS_A_SECOND = 2_000_000


def _size(count: int) -> str:
    unit, factor = next(one for one in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)) if count >= one[1])
    return f"{round(count / factor, 1):g} {unit}"


def _time(steps: int) -> str:
    return f"about {steps / _STEPS_A_SECOND:g} s of processor time"


_SECTIONS: dict[str, dict[str, str | int]] = {
    "Store": {
        "one write, by default (`--max-request-bytes`)": _size(limits.REQUEST_BYTES_MAX),
        "the state with its history, by default (`--quota-backend-bytes`)": _size(limits.QUOTA_BYTES_DEFAULT),
        "writes that wait on a control-plane replica": limits.PROPOSALS_PENDING_MAX,
        "the wait of an Event or a node's Lease renewal for other writes": (
            f"{1000 * core._WAIT_S:g} ms, or until {core._WAITING_MAX} writes wait"
        ),
        "such writes on a replica; further ones do not wait": (
            f"{kv._WAITING_MAX}, each under {_size(writes._PATIENT_BYTES_MAX)}"
        ),
        "changes, and other writes, of a manager at once on a late replica": manager_process._LAGGING_WRITES_MAX,
        "the wait of concurrent writes for the next log entry of a busy leader": (
            f"{1000 * spacing._PAUSE_S_MAX:g} ms, or until {core._SPACED_MAX} writes wait"
        ),
        "operations on one level of a transaction": limits.TXN_OPS_MAX,
        "operations on all levels and in both branches of a transaction": txn._TXN_OPS_ALL_MAX,
        "keys in the ranges and compares of a writing transaction": kv._TXN_KEYS_READ_MAX,
        "watches of a control-plane replica": limits.WATCHERS_MAX,
        "writes whose request ids are remembered": limits.DEDUP_ENTRIES_MAX,
        "remembered replies to those writes": _size(limits.DEDUP_BYTES_MAX),
    },
    "Kubernetes API": {
        "an object": _size(limits.OBJECT_BYTES_MAX),
        "the annotations of an object": _size(limits.ANNOTATIONS_BYTES_MAX),
        "a manifest file of `qd apply`": _size(manifests._FILE_BYTES_MAX),
        "one document in a manifest": _size(documents.DOCUMENT_BYTES_MAX),
        "a URL": _size(http._URL_BYTES_MAX),
        "a write with all its webhook calls": f"{limits.REQUEST_S_MAX:g} s",
        "schema validation of a small object": _time(structural.STEPS_MAX),
        "schema validation of a large object, between other requests": _time(structural._COOPERATIVE_STEPS_MAX),
        "checks of the schema of a CustomResourceDefinition": _time(custom_schema._STEPS_MAX),
        "watches and followed logs of a control-plane replica": flow._STREAMS_MAX,
        f"further ones, for callers with fewer than {flow._FEW_STREAMS}": flow._RESERVED_STREAMS,
        "`exec` and `attach` through a control-plane replica": rest_exec._CLIENTS_MAX,
        "`port-forward` clients of a control-plane replica": rest_forward._CLIENTS_MAX,
        "connections of a `port-forward` client": rest_forward._CONNECTIONS_MAX,
    },
    "Webhooks and aggregated servers": {
        "the response of a webhook": _size(webhook_calls.ANSWER_BYTES_MAX),
        "reused connections of a replica to all webhooks, and as many for single calls": webhook_calls._CONNECTIONS_MAX,
        "such connections to one webhook": webhook_calls._CONNECTIONS_TO_ONE_MAX,
        "concurrent admission calls of a replica": reviews.CALLS_MAX,
        "the objects of those calls": _size(reviews.CALLS_BYTES_MAX),
        "the objects in one call of a conversion webhook": _size(conversion.BATCH_BYTES),
        "waiting conversions of a definition": _size(conversion.WAITING_BYTES_MAX),
        "requests that a control-plane replica forwards": relay._REQUESTS_MAX,
        "requests that a replica forwards to one server": relay._REQUESTS_TO_ONE_MAX,
        "APIServices with a Service": aggregator._SERVERS_MAX,
        "the wait for an aggregated server's answer": f"{aggregator._ANSWER_S:g} s",
    },
    "CEL": {
        "the rules for an object, or a policy for a request": _time(program.STEPS_MAX),
        "characters of an expression": admission_match.EXPRESSIONS_STEPS_MAX // program._CHAR_STEPS,
        "characters of all expressions in an object": admission_match.EXPRESSIONS_STEPS_MAX // program._CHAR_STEPS,
        "nested brackets": syntax._DEPTH_MAX,
        "consecutive operators, except `&&` and `||`": syntax._CHAIN_MAX,
        "parameter objects of a binding": policies._PARAMS_MAX,
    },
    "Load on a replica": {
        "creations of pods and deletions that all controllers have in flight, beyond one for each owner": (
            bulk_writes.IN_FLIGHT_MAX
        ),
        "a manager's time for the reconciles of one object; beyond it, they wait": (
            f"{pacing._SHARE:.0%}, after {pacing._BURST_S:g} s of work"
        ),
        "the wait in a queue": f"{control.WAIT_S_MAX:g} s, or a quarter of the request's timeout",
        "memory of one flow's running requests": _size(control._FLOW_BYTES_MAX),
        "memory of all running requests": _size(control._BYTES_MAX),
        "all caches; the largest one evicts its oldest entries first": _size(byte_limited_cache.CACHES_BYTES_MAX),
        "the part of them for versions of objects that were replaced or deleted": _size(versions._RECENT_BYTES_MAX),
        "unread events of a watch, before it reads them from the history": _size(shared_watches._UNREAD_BYTES_MAX),
        "bodies of one flow's running writes, before its next large write waits": _size(control._FLOW_BODY_BYTES_MAX),
        "the same for its running large writes, while the event loop lags": _size(control._LAGGING_BODY_BYTES_MAX),
        "history of the store, with a retention of at most five minutes": (
            f"{_size(history_limit._HISTORY_BYTES_MAX)}, or the size of the present data if that is larger"
        ),
        f"one flow's writes from {_size(control._LARGE_BODY_BYTES)} on, while the last {history_limit._KEPT_S:g} s "
        "have filled half of that history": (
            f"{_size(control._SLOWED_BYTES_PER_S)} a second, after {_size(control._SLOWED_BURST_BYTES)}"
        ),
        "bodies of one flow's waiting requests": _size(control._FLOW_WAITING_BYTES_MAX),
        "bodies of all waiting requests": _size(control._WAITING_BYTES_MAX),
        "the path of a printer column; beyond these limits, its cell is empty": (
            f"{column_path.PATH_CHARS_MAX:,} characters, and {column_path.VALUES_MAX:,} visited values"
        ),
        "time for which a client reads nothing of a list over HTTP": f"{limits.UNREAD_S_MAX:g} s",
        "time for which a client reads nothing of another finished answer": f"{limits.STALLED_S_MAX:g} s",
        "time for which an unread gRPC list counts towards its flow's memory": f"{queues._UNSENT_S_MAX:g} s",
        "connections of the client port": (
            f"{ServerOptions().connections_max:,}, or {h2_server._FILES_SHARE:.0%} of the limit of open files"
        ),
        "connections of the HTTP port": f"{http._CONNECTIONS_MAX:,}, or {http._FILES_SHARE:.0%} of that limit",
        "TLS handshakes in progress on a port": paced_port._HANDSHAKES_MAX,
        "unfinished handshakes of one address while administrators open many connections": (
            paced_port._BURST_UNFINISHED_MAX
        ),
        f"handshakes that one address may leave unfinished for {paced_port._UNFINISHED_S:g} s; further ones wait": (
            paced_port._UNFINISHED_MAX
        ),
        "queues of handshakes, up to three for each address; further IPv4 addresses share those of their /16 network": (
            paced_port._ORIGINS_MAX
        ),
        "buffers of stalled connections": _size(paced_port._STALLED_BYTES_MAX),
        "buffers of all connections, apart from one large answer": _size(paced_port._BYTES_MAX),
        "open gRPC calls": shares._CALLS_MAX,
        f"further calls, for callers with fewer than {shares._FEW_CALLS}": shares._RESERVED_CALLS,
        "large gRPC messages that are arriving": f"{_size(shares._ARRIVING_BYTES_MAX)}, and a reserve of the same size",
    },
    "Nodes": {
        "revoked names and join tokens; a machine has two names": revocations.REVOKED_NAMES_MAX,
        "bytes of a record in `/var/log/pods`; longer lines are split": terminal_helper._LINE_BYTES_MAX,
        "comparisons of labels for one namespace's policies on a node; further peers allow nothing": (
            view_policies.SELECTING_COST_MAX
        ),
        "unread changes of a node's view, before the node must ask for it again": _size(topics._UNSENT_BYTES_MAX),
        "bytes a second in which a replica sends the changes of one ConfigMap or Secret to its nodes": _size(
            pod_objects._BYTES_PER_S
        ),
        "seconds for which a replica combines these changes": int(pod_objects._PAUSE_S_MAX),
        "`exec` and `attach`": node_exec._OPEN_MAX,
        "`port-forward` connections": node_forward._CONNECTIONS_MAX,
        "waiting DNS queries": dns_server._QUERIES_MAX,
        "waiting DNS queries of one address": dns_server._CLIENT_QUERIES_MAX,
        "DNS queries that are forwarded at a time": dns_server._FORWARDS_MAX,
        "movable addresses": movable_addresses.ADDRESSES_MAX,
        "waiting clients that a machine resets when it takes over an address": address_frames.CLIENTS_MAX,
        "connections to Ingresses": ingress.CONNECTIONS_MAX,
        "connections of one client to Ingresses": ingress.CONNECTIONS_OF_CLIENT_MAX,
        "headers of a request to an Ingress": ingress.HEADERS_MAX,
        "the size of such a header, or of the request line": _size(ingress.HEADER_BYTES_MAX),
        "the size of all headers of a backend's answer": _size(ingress_answers.HEAD_BYTES_MAX),
        "interim answers of a backend to one request": ingress_exchange.INTERIM_MAX,
        "endpoints that an Ingress tries for one request": ingress_forward.ATTEMPTS_MAX,
        "endpoints that may get the same safe request": ingress_forward.SENDS_MAX,
        "idle connections to backends": ingress_connections.POOLED_MAX,
        "trusted proxies of an IngressClass": ingress_annotations.TRUSTED_PROXIES_MAX,
        "the size of an image": _size(archive._BYTES_MAX),
        "layers of an image": archive._LAYERS_MAX,
        "files of an image": unpack._ENTRIES_MAX,
        "volumes of an image": unpack._VOLUMES_MAX,
        "images in an archive": archive._IMAGES_MAX,
        "archives in the folder of images": store._ARCHIVES_MAX,
        "credentials of a pod that are compared with those of a stored image": permissions._CREDENTIALS_MAX,
        "credentials that a node remembers for a private image": permissions._FINGERPRINTS_MAX,
        "the memory of a volume with Secrets, for its old and new files": _size(secret_memory._BYTES_MAX),
    },
    "Monitoring": {"objects that alerts name for one cause": diagnosis_metrics.NAMED_MAX},
    "Console": {
        "open pages": console._PAGES_MAX,
        "nodes on a page": console_lists._NODES_MAX,
        "named pods of a node": console_lists._PODS_MAX,
        "workloads, autoscalers or Services on a page": console_lists._ROWS_MAX,
        "Events on a page": console_lists._EVENTS_MAX,
    },
}


def page() -> Iterator[str]:
    yield _HEAD
    for title, rows in _SECTIONS.items():
        yield f"## {title}"
        yield table(("what", "limit"), ((what, f"{n:,}" if isinstance(n, int) else n) for what, n in rows.items()))
