"""The parts from which histories build pods. Each part is a step, so the shrinker can remove it.

A part adds fields to the ``pod``'s spec, says what a ``container`` ``has``, and how its program ``acts``. A container
exists if a part names it. ``$H`` is the name of the pod and of its objects, ``$D`` its folder, and ``$N`` its node.
"""

from __future__ import annotations

from tests.controller_diff.steps import create
from tests.upstream.images import REGISTRY

IMAGE = f"{REGISTRY}/witness"
#: The containers in the order of the spec. The first word of a name is the container's role.
NAMES = ("init-1", "sidecar-1", "init-2", "sidecar-2", "main-1", "main-2", "debug-1")
PROBES = ("startup", "readiness", "liveness")
#: A step waits for the end of the short grace period. The long one never ends.
SHORT_GRACE_S, LONG_GRACE_S = 8, 3600
GATE = "example.com/gate"
_MODES = (None, None, 0o400, 0o440, 0o755)
_USERS = (None, None, 0, 1000, 1234)
_FIELDS = ("metadata.name", "metadata.namespace", "metadata.uid", "metadata.labels['a']", "metadata.annotations['no']")
_FIELDS_OF_VARIABLES = (
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
)


def role_of(name):
    return name.partition("-")[0]


def port_of(name, purpose="startup"):
    return 8000 + 10 * NAMES.index(name) + (*PROBES, "http").index(purpose)


def merged(old, new):
    if isinstance(old, dict):
        return old | {name: merged(old.get(name), value) for name, value in new.items()}
    return old + [one for one in new if one not in old] if isinstance(old, list) else new


def parts_of(history, name, key):
    """Return all that a container ``has``, or how it ``acts``."""
    whole = {}
    for step in history:
        whole = merged(whole, step.get(key, {})) if step.get("container") == name else whole
    return whole


def plain_container(name, *, listens=True):
    return {
        "name": name,
        "image": f"{IMAGE}:1",
        "command": ["/witness", "run", "$H", name, str(port_of(name) * listens)],
        "volumeMounts": [{"name": "player", "mountPath": "/player"}],
        **({"restartPolicy": "Always"} if role_of(name) == "sidecar" else {}),
    }


def spec_of(history):
    spec = {"nodeName": "$N", "volumes": [{"name": "player", "hostPath": {"path": "$D-player"}}]}
    spec |= {"automountServiceAccountToken": False, "enableServiceLinks": False}
    for step in history:
        spec = merged(spec, step.get("pod", {}))
    for name in NAMES:
        if name == "main-1" or any(step.get("container") == name for step in history):
            whole = merged(plain_container(name, listens="hostNetwork" not in spec), parts_of(history, name, "has"))
            spec.setdefault("containers" if role_of(name) == "main" else "initContainers", []).append(whole)
    return spec


def some(chance, share, *values):
    """Return each value with this probability."""
    return [one for one in values if chance.random() < share]


def _draw(chance, **fields):
    return {name: chance.choice(values) for name, values in fields.items()}


def probe(name, purpose, handler="httpGet", **more):
    """The timeout leaves room for a busy host."""
    port = port_of(name, purpose)
    action = {"command": ["/witness", "get", f"http://127.0.0.1:{port}"]} if handler == "exec" else {"port": port}
    times = {"periodSeconds": 3, "timeoutSeconds": 5, "failureThreshold": 1000 if purpose == "startup" else 2}
    return {"container": name, "has": {f"{purpose}Probe": {handler: action, **times, **more}}}


def probes(chance, name):
    for purpose in some(chance, 0.35, *PROBES):
        more = {
            "startup": _draw(chance, initialDelaySeconds=[None, 1]),
            "readiness": _draw(chance, successThreshold=[None, None, 2], failureThreshold=[1, 2]),
            "liveness": _draw(chance, initialDelaySeconds=[2], terminationGracePeriodSeconds=[None, SHORT_GRACE_S]),
        }[purpose]
        yield probe(name, purpose, chance.choice([*["httpGet"] * 8, *["tcpSocket"] * 3, "exec"]), **more)
        if purpose != "liveness":
            yield from some(chance, 0.2, {"container": name, "acts": {purpose: "fails"}})


def hooks(chance, name):
    for hook in some(chance, 0.4, "postStart", "preStop"):
        command = {"exec": {"command": ["/witness", "hook", "$H", name, hook]}}
        request = {"httpGet": {"port": port_of(name, "http"), "path": "/preStop"}}
        handler = chance.choice([command, command, {"sleep": {"seconds": 0}}, *[request] * 2 * (hook == "preStop")])
        acts = chance.choice(["passes", "lasts", "lasts", "fails"])
        yield {"container": name, "has": {"lifecycle": {hook: handler}}, "acts": {hook: acts}}


def endings(chance, name):
    if role_of(name) == "init":
        yield from some(chance, 0.4, {"container": name, "acts": _draw(chance, start=["fails", "lasts"])})
    else:
        yield from some(chance, 0.5, {"container": name, "acts": _draw(chance, signal=["fails", "lasts"])})
    is_sidecar = role_of(name) == "sidecar"
    rule = {
        "action": chance.choice(["RestartAllContainers", *["Restart"] * (not is_sidecar)]),
        "exitCodes": chance.choice([{"operator": "In", "values": [42]}, {"operator": "NotIn", "values": [0, 1, 137]}]),
    }
    policy = {} if is_sidecar else _draw(chance, restartPolicy=["Never", "OnFailure", *["Always"] * ("main" in name)])
    for has in some(
        chance,
        0.2,
        policy | _draw(chance, restartPolicyRules=[None, [rule]]),
        {"terminationMessagePolicy": "FallbackToLogsOnError"},
        {"terminationMessagePath": "/tmp/message"},
    ):
        yield {"container": name, "has": has}


def resources(chance):
    """The requests are small, so that many pods fit on a node."""
    limits = _draw(chance, cpu=["500m", "1"], memory=["64Mi", "100M"])
    return {"requests": _draw(chance, cpu=["5m", "10m"], memory=["8Mi", "16Mi"]), "limits": limits}


def limits(chance, name):
    size = resources(chance)
    size["limits"] = dict(some(chance, 0.7, *size["limits"].items()))
    yield from some(chance, 0.7, {"container": name, "has": {"resources": size}})
    storage = {"limits": {"ephemeral-storage": chance.choice(["5Mi", "100Mi"])}}
    yield from some(chance, 0.4, {"container": name, "has": {"resources": storage}})


def users(chance, name):
    for context in some(
        chance,
        0.15,
        _draw(chance, runAsUser=_USERS, runAsGroup=[None, 0, 3000]),
        {"readOnlyRootFilesystem": True},
        chance.choice([{"allowPrivilegeEscalation": False}, {"privileged": True}]),
        {"capabilities": _draw(chance, add=[None, ["NET_ADMIN"]], drop=[["ALL"], ["DAC_OVERRIDE"]])},
        _draw(chance, runAsNonRoot=[None, False, True], seccompProfile=[None, {"type": "Unconfined"}]),
    ):
        yield {"container": name, "has": {"securityContext": context}}
    image = {"image": f"{IMAGE}:user", **_draw(chance, imagePullPolicy=[None, "Always"])}
    yield from some(chance, 0.2, {"container": name, "has": image})


def _reference(chance):
    """Return a reference to a ConfigMap or Secret, and a key. A few block the container until a step helps."""
    name, key = chance.choice([*[("$H", "key")] * 4, ("$H-late", "key"), ("$H", "late")])
    return {"name": name, "optional": chance.random() < (0.8 if "late" in name + key else 0.3) or None}, key


def _amount(chance, name):
    resource, divisor = chance.choice([("cpu", "1m"), ("cpu", None), ("memory", "1Mi"), ("memory", None)])
    amount = {"resource": f"{chance.choice(['limits', 'limits', 'requests'])}.{resource}", "divisor": divisor}
    return {"resourceFieldRef": amount | {"containerName": name}}


def environment(chance, name):
    kind, (reference, key) = chance.choice(["configMap", "secret"]), _reference(chance)
    text = chance.choice(
        ["$(FIELD)/$(key)", "$$(FIELD) $(NO) $(", "$(KUBERNETES_SERVICE_PORT)$(FROM_IMAGE)", "", "a\nb"]
    )
    field = {"fieldRef": {"fieldPath": chance.choice(_FIELDS + _FIELDS_OF_VARIABLES)}}
    for has in some(
        chance,
        0.35,
        {"env": [{"name": "FIELD", "valueFrom": field}]},
        {"env": [{"name": "AMOUNT", "valueFrom": _amount(chance, chance.choice([None, "main-1"]))}]},
        {"env": [{"name": "KEY", "valueFrom": {f"{kind}KeyRef": reference | {"key": key}}}]},
        {"env": [{"name": chance.choice(["TEXT", "key", "HOME", "HOSTNAME", "FROM_IMAGE"]), "value": text}]},
        {"envFrom": [{f"{kind}Ref": _reference(chance)[0], **_draw(chance, prefix=[None, "P_"])}]},
        {"args": [text, "$(TEXT)$(HOSTNAME)"]},
        _draw(chance, workingDir=[None, "/tmp", "/v/new"], stdin=[None, True], tty=[None, None, True]),
    ):
        yield {"container": name, "has": has}


def variable_from_file(chance):
    """An init container writes the file."""
    volume = {"volumes": [{"name": "variables", "emptyDir": {}}]}
    mount = {"volumeMounts": [{"name": "variables", "mountPath": "/v/variables"}]}
    source = _draw(chance, path=["written"] * 3 + ["no"], key=["BY", "BY", "NO"], optional=[None, True])
    variable = {"name": "FILE", "valueFrom": {"fileKeyRef": {"volumeName": "variables", **source}}}
    yield {"pod": volume, "container": "init-1", "has": mount}
    yield {"pod": volume, "container": "main-1", "has": {"env": [variable]}}


def _item(chance, folder, **source):
    return source | _draw(chance, path=[f"{folder}/key"] if folder else ["key", "folder/key"], mode=_MODES)


def _keys(chance, folder=""):
    reference, key = _reference(chance)
    return reference | _draw(chance, items=[None, [_item(chance, folder, key=key)]])


def _fields(chance, folder=""):
    field = {"fieldRef": {"fieldPath": chance.choice([*_FIELDS, *["metadata.labels"] * 3])}}
    return {
        "items": [_item(chance, folder, **field), *some(chance, 0.5, {"path": "amount", **_amount(chance, "main-1")})]
    }


def _volume_sources(chance, claim):
    secret, mode = _keys(chance), _draw(chance, defaultMode=_MODES)
    token = {"path": "token", **_draw(chance, audience=[None, "other"], expirationSeconds=[None, 7200])}
    projected = [{"configMap": _keys(chance, "folder")}, {"secret": _keys(chance, "secret")}]
    projected += [{"downwardAPI": _fields(chance, "fields")}, {"serviceAccountToken": token}]
    path, kind = chance.choice(
        [("", None), ("", "Directory"), ("/new", "DirectoryOrCreate"), ("/new", None)] * 2
        + [("/new", "FileOrCreate"), ("/key", "File"), ("/key", "Directory")]
    )
    return {
        "emptyDir": _draw(chance, medium=[None, None, "Memory"], sizeLimit=[None, "5Mi"]),
        "configMap": _keys(chance) | mode,
        "secret": {"secretName": secret.pop("name"), **secret, **mode},
        "downwardAPI": _fields(chance) | mode,
        "projected": {"sources": some(chance, 0.6, *projected), **mode},
        "hostPath": {"path": f"$D/hostpath{path}", "type": kind},
        **chance.choice(
            [
                {"persistentVolumeClaim": {"claimName": "$H", **_draw(chance, readOnly=[None, None, True])}},
                {"ephemeral": {"volumeClaimTemplate": {"spec": claim}}},
            ]
        ),
    }


def volumes(chance, names):
    access = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
    claim = access | {"volumeName": "$H", "resources": {"requests": {"storage": "1Gi"}}}
    for kind, source in chance.sample(list(_volume_sources(chance, claim).items()), chance.randint(1, 3)):
        if kind in ("persistentVolumeClaim", "ephemeral"):
            term = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["$N"]}]}
            place = {"local": {"path": "$D/local"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}
            yield create("PersistentVolume", "$H", access | place | {"capacity": {"storage": "1Gi"}})
            yield from [create("PersistentVolumeClaim", "$H", claim)] * (kind != "ephemeral")
        volume = {"pod": {"volumes": [{"name": kind.lower(), kind: source}]}}
        yield from [volume | _mount(chance, name, kind) for name in some(chance, 0.7, *names)] or [volume]


def _mount(chance, name, kind):
    part = chance.choice(
        [{}] * 5 + [{"subPath": one} for one in (".", "key", "folder", "a/b")] + [{"subPathExpr": "$(PART)"}]
    )
    read_only = {"readOnly": True, **_draw(chance, recursiveReadOnly=[None, None, "Disabled", "IfPossible"])}
    access = chance.choice([{}, {}, {}, {"mountPropagation": "HostToContainer"}, read_only])
    mount = {"name": kind.lower(), "mountPath": f"/v/{kind}" + "-part" * bool(part), **part, **access}
    variables = [{"name": "PART", "value": "folder"}] if "subPathExpr" in part else None
    return {"container": name, "has": {"volumeMounts": [mount], "env": variables}}


def pod_users(chance):
    for context in some(
        chance,
        0.35,
        _draw(chance, runAsUser=_USERS[2:], runAsGroup=[None, 3000], runAsNonRoot=[None, None, True]),
        _draw(chance, fsGroup=[2000], fsGroupChangePolicy=[None, "Always", "OnRootMismatch"]),
        _draw(chance, supplementalGroups=[[4000, 50]], supplementalGroupsPolicy=[None, "Merge"]),
        {"seccompProfile": {"type": "RuntimeDefault"}},
    ):
        yield {"pod": {"securityContext": context}}


def pod_settings(chance):
    options = [{"name": "ndots", "value": "2"}, {"name": "rotate"}]
    dns = {"nameservers": ["127.0.0.9"], **_draw(chance, searches=[None, ["a.example"]], options=[None, options])}
    names = _draw(chance, hostname=[None, "own"], subdomain=[None, "$H"])
    for fields in some(
        chance,
        0.12,
        {"automountServiceAccountToken": True},
        {"enableServiceLinks": True},
        {"hostAliases": [{"ip": "127.0.0.7", "hostnames": ["a.example", "b"]}]},
        names | chance.choice([{}, {"setHostnameAsFQDN": True}, {"hostnameOverride": "other.example"}]),
        {"dnsConfig": dns, **_draw(chance, dnsPolicy=[None, "None", "Default", "ClusterFirstWithHostNet"])},
        {chance.choice(["shareProcessNamespace", "shareProcessNamespace", "hostPID", "hostIPC"]): True},
        {"securityContext": {"sysctls": [{"name": "net.ipv4.tcp_keepalive_time", "value": "600"}]}},
        {"readinessGates": [{"conditionType": GATE}]},
        {"resources": {"requests": {"cpu": "50m", "memory": "100Mi"}, "limits": {"cpu": "1", "memory": "200Mi"}}},
    ):
        yield {"pod": fields}
