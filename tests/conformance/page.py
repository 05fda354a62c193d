"""The conformance page of the manual: the results of Kubernetes' suite, and the fields of pods."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from tests.conformance.fields import field_tables
from tests.manual.markdown import generated_page
from tests.upstream.results import read_runs, result_tables

__all__ = ["PAGE", "blocks", "page"]

PAGE: Final = Path(__file__).resolve().parents[2] / "docs/reference/conformance.md"

_HEAD: Final = """# Conformance

`make e2e` runs the unchanged end-to-end suite of Kubernetes 1.37 on three test machines. It needs root, Go, and the
programs that `.ci/run` installs.

```
make e2e                               # all [Conformance] tests
make e2e FOCUS='DNS|CronJob'           # those with a matching name
make e2e RUNTIME=cri STORE=etcd        # on containerd, with etcd as the store
make e2e TESTS=other                   # the other tests that need no cloud
make e2e FAULTS=kills                  # while leaders die
make e2e FAULTS=restarts               # while all replicas restart in turn
make e2e RUNTIME=kubelet FOCUS=…       # with kubelets instead of agents, to see whose fault a failure is
make e2e RUNTIME=plain-user FOCUS=…    # on a local cluster without root, such as with TESTS=other FOCUS=Netpol
```

The first run builds the suite from its Go module into `.venv/bench`, which takes half an hour on two cores. Each run
leaves `e2e.log`, JUnit and the machines' logs in `reports/e2e/`. The machines are namespaces with their own files and
control groups. Neither they nor the suite have a route out. The nodes get three zones, and `TESTS=other` runs
without a default IngressClass.

**The results are no certification, and the images are stand-ins.** They have Kubernetes' test programs, but Debian's
packages instead of Alpine's. `IMAGES=registry.k8s.io` first copies the real images. No run has used those yet.

A run with `FAULTS` leaves out the serial tests. Other clients write, read and watch keys meanwhile, and the
[chaos module](../operating/chaos.md) checks their history.

- `kills` kills the leader every 30 s. In between, it kills the active manager, or freezes a follower for 5 s. The suite
  repeats no broken request, so it uses a fourth replica that does not vote and is spared.
- `restarts` sends SIGTERM to the next replica every 30 s, or when the last one serves again, and spares none. The suite
  uses the API's movable address. Clients still notice that a replica ends its watches, `exec`, followed logs and
  forwarded ports, by default about 10 s after the signal. Informers resume their watches, but one test keeps a bare
  watch for a minute. So the replicas of this run have `--shutdown-grace-ms 60000`. Another test reads the endpoints of
  the Service `kubernetes` twice, and fails if a replica leaves between the two reads.

`make conformance` runs our own tests of some of these behaviours. They need no build, and belong to the rotation.

## Results"""


def page() -> str:
    """Return the Markdown page."""
    return generated_page(blocks())


def blocks() -> Iterator[str]:
    yield _HEAD
    yield from result_tables(read_runs())
    yield field_tables().rstrip()
