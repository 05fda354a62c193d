"""Five programs that replicate or keep state, each in a fragile and a sound configuration.

Every application also has a pod ``client``, in which the check runs the program's own client.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.apps.images import Image, build_images

Manifest = dict[str, Any]
_LEFT_OUT = ("libllvm14", "locales", "ssl-cert", "postgresql-common", "postgresql-client-common", "pipexec")


@dataclass(frozen=True)
class Program:
    """An application. Its commands are for the shell of the client.

    Attributes:
        workloads: returns the objects of the sound configuration, or of the fragile one.
        url: the Service that its users need all the time, and ``ping`` one request to it.
        write, read: store the test data, and verify it. Empty: the application has no check.
        trials: the faults, as ``--only`` names them, in the order in which ``qd chaos app`` plays them.
    """

    name: str
    packages: Sequence[str]
    workloads: Callable[[bool], list[Manifest]]
    url: str
    ping: str
    write: str
    read: str
    trials: Sequence[str]

    def manifests(self, is_sound: bool) -> Manifest:
        objects = [*self.workloads(is_sound), *_workload("client", "exec sleep 86400")]
        for one in (one for one in objects if "template" in one["spec"]):
            one["spec"]["template"]["spec"]["containers"][0]["image"] = f"localhost/{self.name}:1"
        return {"apiVersion": "v1", "kind": "List", "items": objects}

    def check(self) -> str:
        """Return the command for ``--check``."""
        write, read = (f"kubectl exec deploy/client -- sh -ec {shlex.quote(one)}" for one in (self.write, self.read))
        return f'if [ "$QD_FAULT" = none ]; then {write} || exit; fi; {read}' if self.read else ""

    def image_folder(self, cache: Path) -> Path:
        """Return a folder that contains only this program's image. Raises BuildError."""
        image = Image(
            f"localhost/{self.name}:1", ("netcat-openbsd", *self.packages), 'exec "$@"', users=("server",),
            links={"usr/bin/nc": "nc.openbsd"}, environment={"PATH": "/usr/lib/postgresql/15/bin:/usr/sbin:/usr/bin"},
        )  # fmt: skip
        archive = build_images([image], cache, _LEFT_OUT)
        (folder := cache / archive.stem).mkdir(exist_ok=True)
        if not (folder / "image.tar").exists():
            (folder / "image.tar").hardlink_to(archive)
        return folder


def _object(kind: str, name: str, **spec: Any) -> Manifest:
    version = "apps/v1" if "template" in spec else "v1"
    return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}


def _service(name: str, port: int, /, **selector: str) -> Manifest:
    return _object("Service", name, selector=selector, ports=[{"port": port}])


def _workload(
    name: str,
    script: str,
    *,
    ports: Sequence[int] = (),
    replicas: int = 1,
    data: str = "",
    ready: str = "",
    app: str = "",
) -> list[Manifest]:
    """Return a Deployment, or a StatefulSet with its headless Service if ``data`` is given.

    Args:
        data: what holds ``/data``: a ``claim``, an ``emptyDir``, or the ``container``.
        ready: the command of the readiness probe. The default tries the first port.
        app: a further label, for a Service that selects several workloads.
    """
    labels = {"name": name, "app": app or name}
    container: Manifest = {
        "name": "main",
        "command": ["sh", "-ec", f"(set -e; {script}) & trap 'kill $!' TERM; wait $! || wait"],
        "env": [{"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
        "ports": [{"containerPort": port} for port in ports],
    }
    if ports:
        handler = {"exec": {"command": ["sh", "-c", ready]}} if ready else {"tcpSocket": {"port": ports[0]}}
        container["readinessProbe"] = {**handler, "periodSeconds": 1, "timeoutSeconds": 3}
        container["lifecycle"] = {"preStop": {"sleep": {"seconds": 3}}}
    pod: Manifest = {"containers": [container], "terminationGracePeriodSeconds": 10 if ports else 1}
    spec = {"replicas": replicas, "selector": {"matchLabels": labels}}
    spec["template"] = {"metadata": {"labels": labels}, "spec": pod}
    if data in ("claim", "emptyDir"):
        container["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
        pod["securityContext"] = {"runAsUser": 999, "runAsGroup": 999, "fsGroup": 999}
    if data == "emptyDir":
        pod["volumes"] = [{"name": "data", "emptyDir": {}}]
    if data == "claim":
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        spec["volumeClaimTemplates"] = [{"metadata": {"name": "data"}, "spec": claim}]
    if not data:
        return [_object("Deployment", name, **spec)]
    named = [{"name": f"port-{port}", "port": port} for port in ports]
    return [
        _object("StatefulSet", name, serviceName=f"{name}-pods", podManagementPolicy="Parallel", **spec),
        _object(
            "Service", f"{name}-pods", clusterIP="None", publishNotReadyAddresses=True, selector=labels, ports=named
        ),
    ]


def _redis(is_sound: bool) -> list[Manifest]:
    """As in Kubernetes' guestbook, the fragile primary saves nothing. It restarts empty, and its replicas copy that."""
    server = "exec redis-server --protected-mode no --save ''"
    saves = " --dir /data --appendonly yes --appendfsync always" * is_sound
    return [
        *_workload("primary", server + saves, ports=[6379], data="claim" * is_sound),
        *_workload("replica", f"{server} --dir /tmp --replicaof primary 6379", ports=[6379], replicas=2),
        _service("primary", 6379, name="primary"),
        _service("replica", 6379, name="replica"),
    ]


def _postgresql(is_sound: bool) -> list[Manifest]:
    """The fragile primary has its files in an emptyDir, which outlives a kill, but not a rollout."""
    serve = "rm -f /data/db/postmaster.pid; chmod 700 /data/db; exec postgres -D /data/db -h '*' -k /data"
    create = "initdb -N -U postgres /data/db; printf 'host %s all all trust\\n' all replication >>/data/db/pg_hba.conf"
    copy = "until pg_basebackup -N -c fast -R -h primary -U postgres -D /data/db; do sleep 1; done"
    options = {"ports": [5432], "ready": "pg_isready -h 127.0.0.1", "app": "db"}
    data = "claim" if is_sound else "emptyDir"
    return [
        *_workload("primary", f"[ -d /data/db ] || {{ {create}; }}; {serve}", data=data, **options),
        *_workload("standby", f"[ -d /data/db ] || {copy}; {serve}", data="claim", **options),
        _service("primary", 5432, name="primary"),
        _service("db", 5432, app="db"),
    ]


def _etcd(is_sound: bool) -> list[Manifest]:
    """A fragile member loses its log with its container, and the others do not take it back."""
    members = ",".join(f"etcd-{n}=http://etcd-{n}.etcd-pods:2380" for n in range(3))
    script = (
        "exec etcd --name $POD --data-dir /data/etcd --listen-peer-urls http://0.0.0.0:2380 "
        "--listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://$POD.etcd-pods:2379 "
        f"--initial-advertise-peer-urls http://$POD.etcd-pods:2380 --initial-cluster {members}"
    )
    data, ready = "claim" if is_sound else "container", "ETCDCTL_API=3 etcdctl get ready"
    return [
        *_workload("etcd", script, ports=[2379, 2380], replicas=3, data=data, ready=ready),
        _service("etcd", 2379, name="etcd"),
    ]


def _mosquitto(is_sound: bool) -> list[Manifest]:
    """Two brokers without files. The fragile bridge copies retained messages only from the left to the right one."""
    common = ["listener 1883", "allow_anonymous true", "user root"]
    bridge = ["connection right", "address right:1883", "cleansession true", "restart_timeout 2"]
    bridge.append(f"topic # {'both' if is_sound else 'out'} 1")
    objects = [_service("mqtt", 1883, app="mqtt")]
    for name, lines in (("left", common + bridge), ("right", common)):
        script = f"printf '%s\\n' {shlex.join(lines)} >/tmp/broker.conf; exec mosquitto -c /tmp/broker.conf"
        objects += [*_workload(name, script, ports=[1883], app="mqtt"), _service(name, 1883, name=name)]
    return objects


def _memcached(is_sound: bool) -> list[Manifest]:
    """A cache may lose its data, but not its service. The fragile one has one pod, and a late readiness probe."""
    (cache,) = _workload("cache", "exec memcached -u root", ports=[11211], replicas=2 if is_sound else 1)
    cache["spec"]["strategy"] = {"type": "RollingUpdate" if is_sound else "Recreate"}
    cache["spec"]["template"]["spec"]["containers"][0]["readinessProbe"]["initialDelaySeconds"] = 0 if is_sound else 5
    return [cache, _service("cache", 11211, name="cache")]


_PSQL, _ETCDCTL = "psql -U postgres -Atq", "ETCDCTL_API=3 etcdctl --endpoints=etcd:2379"
PROGRAMS = (
    Program(
        "redis", ["redis-server"], _redis, "tcp://replica:6379", "redis-cli -h replica ping",
        "redis-cli -h primary set note kept", "redis-cli -h replica get note | grep -x kept",
        ["kill:primary", "kill:replica"],
    ),
    Program(
        "postgresql", ["postgresql-15"], _postgresql, "tcp://db:5432", "pg_isready -t 2 -h db",
        f"{_PSQL} -h primary -c 'create table if not exists notes as select 7'",
        f"for host in primary db; do {_PSQL} -h $host -c 'table notes' | grep -x 7; done",
        ["kill:primary", "kill:standby", "rollout:primary"],
    ),
    Program(
        "etcd", ["etcd-server", "etcd-client"], _etcd, "http://etcd:2379/version",
        "printf 'GET /version HTTP/1.0\\r\\n\\r\\n' | nc -w 2 etcd 2379 | grep etcdserver",
        f"{_ETCDCTL} put note kept", f"{_ETCDCTL} get note | grep -x kept", ["kill:etcd"],
    ),
    Program(
        "mosquitto", ["mosquitto", "mosquitto-clients"], _mosquitto, "tcp://mqtt:1883",
        "mosquitto_pub -h mqtt -t ping -n", "mosquitto_pub -h left -q 1 -r -t note -m kept",
        "for host in left right; do mosquitto_sub -h $host -t note -C 1 -W 1 | grep -x kept; done",
        ["kill:left", "kill:right"],
    ),
    Program(
        "memcached", ["memcached"], _memcached, "tcp://cache:11211",
        "printf 'version\\r\\nquit\\r\\n' | nc -w 2 cache 11211 | grep VERSION", "", "",
        ["kill:cache", "rollout:cache"],
    ),
)  # fmt: skip
#: Each case by its name, such as ``redis-fragile``.
CASES = {
    f"{one.name}-{'sound' if is_sound else 'fragile'}": (one, is_sound)
    for one in PROGRAMS
    for is_sound in (False, True)
}
