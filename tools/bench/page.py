"""The text of the benchmark page. It has one section for each case of a complete run."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Final, TypedDict

from controlplane.base.formats.wording import counted
from tools.bench.figures import Result, table

__all__ = ["BY_DEFAULT", "SECTIONS", "CaseRecord", "PageSection", "page"]

_WIDTH: Final = 140


class CaseRecord(TypedDict):
    """The results of one case, and the circumstances in which they were measured."""

    date: str
    machine: str
    versions: str
    commit: str
    cautions: list[str]
    results: list[Result]


@dataclass(frozen=True, slots=True)
class PageSection:
    """The part of the page about one case. ``rows`` are shell patterns for the names of the results that it shows."""

    title: str
    method: str
    columns: tuple[str, str] = ("Quarterdeck", "etcd")
    rows: tuple[str, ...] = ("*",)


#: The cases of a complete run.
SECTIONS: Final[Mapping[str, PageSection]] = {
    "gaps": PageSection(
        "When the leader fails",
        "Three clients write to an empty store without TLS, one through each member. SIGSTOP stands for a machine that "
        "goes silent. Both stores have their default election timeouts: 0.5 to 1 s for Quarterdeck, 1 to 2 s for etcd. "
        "`make scale` measures the same in a large cluster.",
    ),
    "restarts": PageSection(
        "Rolling restarts",
        "Eight callers share a generated gRPC stub with `round_robin` over all members, and without a retry policy. "
        "They put and get keys over TLS, one call after another. Meanwhile each member in turn gets SIGTERM, and is "
        "started again. The stub tries to reconnect once a second, and has done so before the next member stops. The "
        "figures are the sums of 20 such rounds, so of 60 restarts.",
    ),
    "address": PageSection(
        "When a machine loses its power",
        "Three [test machines](../operating/chaos.md#pull-the-plug) on one bridge run Quarterdeck with its defaults, "
        "and keepalived with distinct priorities. The plug of the machine that holds all addresses is pulled. The gap "
        "is the longest time without an answer for a client outside, which opens 50 connections a second to each "
        "address. Quarterdeck's address leads to a LoadBalancer Service with a pod on each machine. Behind "
        "keepalived's addresses, a server of the machine itself answers.",
        ("Quarterdeck", "keepalived"),
    ),
    "writes": PageSection(
        "Writes",
        "Each client puts values of 256 bytes, one after another, without TLS. A single client uses the leader.",
        rows=("*: throughput", "*: p99"),
    ),
    "reads": PageSection(
        "Reads", "Each client gets random keys, one after another, without TLS.", rows=("*: throughput", "*: p99")
    ),
    "check-perf": PageSection(
        "etcd's own load test",
        "`etcdctl check perf --load=l` writes with 500 clients for a minute. Both stores use TLS and client "
        "certificates on all links. Quarterdeck also archives its log, as it does by default. On a "
        "fast machine, the rate is that of etcdctl's own limiter, which sleeps for a millisecond whenever etcdctl is "
        "idle: only about 20 of the clients then wait for Quarterdeck at a time. [Writes](#writes) shows the capacity.",
    ),
    "sizes": PageSection(
        "Restarts and memory",
        "Each store is filled once, without TLS. Then a follower is killed and started again, and the time counts "
        "until a write through it succeeds. Its files are in the page cache.",
        rows=("*: memory per key*", "*: restart*"),
    ),
    "api": PageSection(
        "Kubernetes' API",
        "Three replicas are compared with one kube-apiserver on three members of etcd. Both use TLS on all links, and "
        "authorize an ordinary user with RBAC. The objects are pods of about 2 KB in JSON, which no scheduler "
        "handles. Quarterdeck also runs its controllers and archives its log; kube-apiserver runs alone.",
        ("Quarterdeck", "kube-apiserver"),
        ("*: throughput", "*: events", "*of the client"),
    ),
    "pods": PageSection(
        "Starting pods",
        "Deployments of 100 pods are created at once, and the time counts until all pods are ready. KWOK simulates the "
        "nodes through one follower, and takes a good part of the processors. The stock control plane is three members "
        "of etcd, and one each of kube-apiserver, kube-controller-manager and kube-scheduler, with client limits "
        "raised to 5,000 requests a second. Both use TLS. Afterwards, one client lists the pods twice in each format. "
        "It asks a replica that has not encoded them for a client yet.",
        ("Quarterdeck", "stock"),
    ),
    "scale": PageSection(
        "A large cluster",
        "`make scale NODES=1000 PODS=10000` starts all pods at once on simulated kubelets, and kills the leader twice. "
        "The three replicas, their managers and the kubelets share the processors, which are fully used while the "
        "pods start. [Performance](../internals/performance.md#how-to-measure) explains the limits.",
        ("Quarterdeck", "limit"),
    ),
    "overload": PageSection(
        "Overload",
        "Both control planes run the [overload experiment](../operating/chaos.md#overload) with 100 simulated nodes "
        "and 1,000 pods. Each of three machines has a replica with its manager, or one each of etcd, kube-apiserver, "
        "kube-controller-manager and kube-scheduler with their default settings. Each side gets the lowest quota "
        "under which it is stable at rest, so the side that needs less at rest has less for the triggers. Each of our "
        "agents has its own connections. The kubelets share theirs, so they cause fewer handshakes than real ones. "
        "Kubernetes marks a silent node after 50 s, and Quarterdeck within seconds. A time is missing for a trial "
        "that reached its time limit first.",
        ("Quarterdeck", "stock"),
    ),
    "non-voting": PageSection(
        "Replicas that do not vote",
        "Two [non-voting replicas](../operating/sizing.md#more-capacity-for-the-api) are added to three voters. A "
        "control group limits each replica to 20 % of a core, so only the ratio is meaningful. The clients are spread "
        "evenly over the endpoints of the Service `kubernetes`, and read or watch 20 pods over TLS.",
        ("five replicas", "three replicas"),
    ),
    "etcd-pods": PageSection(
        "Starting pods on etcd",
        "As in [Starting pods](#starting-pods), but our three replicas also keep their state in three members of etcd.",
        ("Quarterdeck", "stock"),
    ),
    "etcd-replicas": PageSection(
        "More replicas on etcd",
        "The load and the limits are those of [Replicas that do not vote](#replicas-that-do-not-vote), but with six "
        "writers instead of three, so that every replica has one. etcd is not limited.",
        ("six replicas", "three replicas"),
    ),
    "idle": PageSection(
        "An idle cluster",
        "Three machines (network namespaces) run nine pods and three Services. Each machine runs either `qd server`, "
        "or etcd, kube-apiserver, kube-controller-manager, kube-scheduler, kubelet, kube-proxy and containerd. Only "
        "Quarterdeck also serves DNS and writes backups. The figures are sums over all processes. Proportional memory "
        "(PSS) counts a shared page once, so each program's file counts once for all three machines.",
        ("Quarterdeck", "stock"),
    ),
    "envtest": PageSection(
        "A control plane for tests",
        "The programs of `qd envtest` are compared with etcd and kube-apiserver. Both are started with the steps and "
        "flags of controller-runtime's envtest, until the API is healthy.",
        ("Quarterdeck", "envtest"),
    ),
    "volumes": PageSection(
        "Backups of volumes",
        "`qd backup` saves and restores 100 files of random data, in a folder on the same disk. It uses restic, so the "
        "ratio shows what it adds. Its times are those of whole commands, and a backup includes the cluster's objects.",
        ("Quarterdeck", "restic alone"),
    ),
}
#: The cases of a run without --only. The others would add hours.
BY_DEFAULT: Final = tuple(name for name in SECTIONS if not name.startswith(("etcd-", "overload", "restarts", "scale")))

_METHOD: Final = (
    "Quarterdeck and its competitor run on the same machine, and take turns. That machine also runs the load "
    "generator, so compare the ratios rather than the absolute figures. Each store has three members and syncs its "
    "writes to the disk. A figure is the median, with the range of all runs in brackets. The ratio is the first figure "
    "divided by the second. [Sizing](../operating/sizing.md) says what a cluster needs."
)
_COMMAND: Final = (
    "`make bench` measures all sections except `restarts`, `scale`, `overload` and `etcd-*` in about 45 minutes, and "
    "writes this page and [its data]({link}). It builds etcd "
    "3.7, KWOK and Kubernetes 1.37 with Go, and needs etcdctl, restic and keepalived on PATH. The name below a "
    'table renews only that section: `make bench BENCH="--only NAME"`.'
)


def page(records: Mapping[str, CaseRecord], link: str) -> str:
    """Return the page about these records. ``link`` is the name of the file that stores them."""
    parts = [
        "<!-- Generated by make bench -->\n# Benchmarks",
        _wrapped(_METHOD),
        _wrapped(_COMMAND.format(link=link)),
    ]
    for name, section in SECTIONS.items():
        if name in records:
            parts += _paragraphs(name, section, records[name])
    return "\n\n".join(parts) + "\n"


def _paragraphs(name: str, section: PageSection, record: CaseRecord) -> Iterator[str]:
    shown = [one for one in record["results"] if any(fnmatchcase(one["name"], row) for row in section.rows)]
    runs = max((one["quarterdeck"]["n"] for one in shown if "quarterdeck" in one), default=0)
    yield f"## {section.title}"
    yield _wrapped(section.method)
    yield table(shown, section.columns)
    facts = f"`{name}`, {counted(runs, 'run')} on {record['date']}: {record['versions']}; {record['machine']}."
    yield _wrapped(" ".join([facts, *record["cautions"]]))


def _wrapped(text: str) -> str:
    return textwrap.fill(text, _WIDTH, break_long_words=False, break_on_hyphens=False)
