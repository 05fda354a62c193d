"""Reduces a pod to facts. The key of a fact has three words: its kind, its container or ``pod``, and its field."""

from __future__ import annotations

import json
import re

#: The kinds of the facts that a witness sees.
SEEN = ("Process", "Variable", "Mount", "Link", "Mode", "File", "Resolver")
_STATUSES = ("initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses")
#: Only the presence of these fields is compared.
_OPAQUE = re.compile(r"(Time|At|ID)$")
_NOT_IN_WORDS = ("type", "signal", "observedGeneration")
_RANDOM = re.compile(r"eyJ[\w-]+\.[\w-]+\.[\w-]+|-----BEGIN[^$]*")


def container_statuses(pod):
    return {one["name"]: one for field in _STATUSES for one in pod.get("status", {}).get(field, ())}


def _flat(prefix, fields):
    for name, value in fields.items():
        if name in ("state", "lastState"):
            yield prefix + name, " ".join(f"{state} {_words(details)}" for state, details in value.items())
            yield from ((f"{prefix}{name}.signal", str(one["signal"])) for one in value.values() if "signal" in one)
        elif _OPAQUE.search(name):
            yield prefix + name, "set" if value else ""
        elif name == "message":  # the wording of a node is not compared, but that of a container is
            yield from [(prefix + name, value)] * value.startswith("witness:")
        elif name not in ("name", "conditions", *_STATUSES):
            yield prefix + name, json.dumps(value, sort_keys=True).replace('"', "")


def _words(fields):
    """A failed pull alternates between two reasons."""
    words = (f"{name}:{value}" for name, value in sorted(_flat("", fields)) if value and name not in _NOT_IN_WORDS)
    return " ".join(words).replace(":set", "").replace("ImagePullBackOff", "ErrImagePull")


def pod_facts(pod, slices):
    status = pod.get("status", {})
    facts = dict(_flat("Pod pod ", status))
    for one in status.get("conditions", ()):
        facts[f"Condition pod {one['type']}"] = _words(one)
        facts[f"Generation pod {one['type']}"] = str(one.get("observedGeneration"))
    for name, one in container_statuses(pod).items():
        facts |= _flat(f"Status {name} ", one)
    for one in slices:
        for endpoint in one.get("endpoints") or ():
            facts["Endpoint pod conditions"] = _words(endpoint["conditions"])
            facts["Endpoint pod address"] = f"{endpoint['addresses']} {[port['port'] for port in one['ports'] or ()]}"
    return facts


def seen_facts(sees):
    """Split ``resolv.conf`` by its keywords, because the order of its lines and options has no meaning."""
    for keyword, *words in map(str.split, sees.pop("File /etc/resolv.conf", "").splitlines()):
        earlier = sees.get(f"Resolver {keyword}", "").split()
        sees[f"Resolver {keyword}"] = " ".join(earlier + (sorted(words) if keyword == "options" else words))
    return sees


def without_names(facts, aliases):
    """Replace the names and addresses that differ between nodes."""
    pattern = re.compile(rf"\b({'|'.join(map(re.escape, sorted(aliases, key=len, reverse=True)))})\b")
    text = "\0".join(_RANDOM.sub("$CREDENTIAL", value) if len(value) > 200 else value for value in facts.values())
    text = re.sub(r"kube-api-access-\w+", "kube-api-access", pattern.sub(lambda found: aliases[found[0]], text))
    return dict(zip(facts, text.replace("\n", "\\n").replace("\t", "\\t").split("\0"), strict=True))
