# ruff: noqa: T201
"""Start a kube-apiserver with kubeadm's settings and a new replica, and send both the same requests as each caller.

The exit status is 1 if Quarterdeck allows a request that kube-apiserver refuses, unless ``expected.yaml`` gives a
reason. It is 2 if the test could not run.
"""

from __future__ import annotations

import argparse
import lzma
import re
import sys
import tempfile
import time
import zlib
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import yaml

from controlplane.local.pki import Pki
from tests.api_diff.launch import own_servers, reference
from tests.api_diff.servers import NO_ANSWER, Answer, Server, SetUpError
from tests.api_diff.values import Object
from tests.rights_diff import callers, probes
from tests.rights_diff.probes import Probe

#: The requests that kube-apiserver allows, one in each line. ``xzless`` shows them.
_RECORDING: Final = Path(__file__).with_name("allowed.txt.xz")
_ATTEMPTS: Final = 20
_KUBEADM: Final = (
    "--authorization-mode=Node",  # in addition to RBAC
    "--enable-admission-plugins=NodeRestriction",
    "--enable-bootstrap-token-auth",
)


def _is_allowed(probe: Probe, answer: Answer) -> bool:
    """Whether a request has passed authorization. An answer that an object is missing or invalid counts, too."""
    if probe.is_valid:
        return answer.accepted
    is_unserved = answer.code == 405 or (answer.code == 404 and not (answer.body.get("details") or {}).get("name"))
    return answer.code not in (401, 403) and not is_unserved


def _answer(client: Server, probe: Probe) -> Answer:
    """Send a request until it is answered. A server that refuses a caller may close the connection at any moment."""
    for attempt in range(_ATTEMPTS):
        with suppress(OSError):
            if (answer := client.ask(probe.request)).code != NO_ANSWER:
                return answer
        client.close()
        time.sleep(0.01 * attempt)
    raise SetUpError(f"{client.url} does not answer {probe.title}")


def _ask(server: Server, pki: Pki, ours: Server, node_uid: str, every: int) -> Iterator[tuple[str, Answer, bool]]:
    """Yield the title of each request, the answer, and whether the request is allowed."""
    ours.close()  # the connection may have been idle for too long
    resources = probes.served(ours)
    roles = [one["metadata"]["name"] for one in ours.send("GET", f"{callers.RBAC}/clusterroles").body["items"]]
    roles = [name for name in roles if not name.startswith("quarterdeck:")]  # Kubernetes lacks our own roles
    common = [*probes.of_urls(resources), *probes.of_resources(resources, ("team", "kube-system"), ("absent",))]
    of_nodes = [
        *probes.of_urls(resources),
        *probes.of_resources(resources, ("team", "kube-node-lease"), ("n1", "n2", "absent")),
        *probes.of_node(node_uid),
    ]
    for name, client in list(callers.connect_all(server, pki, roles)):
        with closing(client):
            for probe in of_nodes if name == callers.NODE else common:
                title = f"{name}: {probe.title}"
                if probe.is_valid or zlib.crc32(title.encode()) % every == 0:
                    answer = _answer(client, probe)
                    yield title, answer, _is_allowed(probe, answer)


def _allowed_by_kubernetes(pki: Pki, theirs: Server, ours: Server) -> set[str]:
    callers.aggregate_roles(theirs)
    answers = _ask(theirs, pki, ours, callers.create_objects(theirs), 1)
    return {title for title, _, is_allowed in answers if is_allowed}


def _covers(expected: Object, title: str, answer: Answer) -> bool:
    return bool(re.fullmatch(expected["request"], title)) and expected.get("code", answer.code) == answer.code


def _report(answers: Sequence[tuple[str, Answer, bool]], allowed: set[str], *, is_verbose: bool) -> int:
    reasons = yaml.safe_load(Path(__file__).with_name("expected.yaml").read_text())
    counts: Counter[str] = Counter()
    for title, answer, is_allowed in answers:
        if is_allowed == (title in allowed):
            outcome = "allowed by both" if is_allowed else "refused by both"
        elif not is_allowed:
            outcome = "refused only here"
        else:
            known = (f"allowed only here: {one['reason']}" for one in reasons if _covers(one, title, answer))
            outcome = next(known, "UNEXPECTED")
        counts[outcome] += 1
        if outcome == "UNEXPECTED" or (is_verbose and "only" in outcome):
            print(f"{outcome.partition(':')[0]}: {title} -> {str(answer)[:150]}")
    for outcome, count in counts.most_common():
        print(f"{count:6} {outcome}")
    return 1 if counts["UNEXPECTED"] else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.rights_diff", description=__doc__)
    parser.add_argument("--every", type=int, default=1, metavar="N", help="send Quarterdeck only one in N requests")
    parser.add_argument("--verbose", action="store_true", help="print all requests on which the servers differ")
    parser.add_argument("--log", type=Path, help="keep the log of Quarterdeck in this file")
    recording = parser.add_mutually_exclusive_group()
    recording.add_argument("--record", action="store_true", help="save which requests kube-apiserver allows")
    recording.add_argument("--replay", action="store_true", help="use that list in place of kube-apiserver")
    args = parser.parse_args()
    try:
        with tempfile.TemporaryDirectory() as folder:
            pki = Pki.create(Path(folder))
            flags = (*_KUBEADM, f"--client-ca-file={pki.ca}")
            with own_servers(None if args.replay else reference(), args.log, theirs_too=flags) as (*theirs, ours):
                node_uid = callers.create_objects(ours)
                if args.replay:
                    allowed = set(lzma.decompress(_RECORDING.read_bytes()).decode().splitlines())
                else:
                    allowed = _allowed_by_kubernetes(pki, *theirs, ours)
                if args.record:
                    _RECORDING.write_bytes(lzma.compress("\n".join(sorted(allowed)).encode()))
                answers = list(_ask(ours, Pki(ours.kubeconfig.parent / "pki"), ours, node_uid, args.every))
    except (SetUpError, OSError) as error:
        print(f"rights-diff: {error}", file=sys.stderr)
        return 2
    return _report(answers, allowed, is_verbose=args.verbose)


if __name__ == "__main__":
    sys.exit(main())
