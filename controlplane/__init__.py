"""The control plane. ``docs/internals/architecture.md`` describes the layers, the path of a write and the invariants.

Start with ``replica.app``, which connects all parts of one replica.

Kubernetes' parts:

- etcd: ``etcd`` serves its API, on top of consensus (``raft``) and the state machine (``store``). ``external_etcd``
  uses a real etcd instead.
- kube-apiserver: ``api`` gives requests their meaning, and ``rest`` serves them over HTTP. ``node_views`` sends each
  node the objects that it needs.
- kube-controller-manager: ``controllers`` and ``rebalance``. kube-scheduler: ``scheduler``.
- cloud-controller-manager: ``cloud``.
- client-go: ``client``, and ``kube`` for kinds, selectors and encodings.
- kubectl and kubeadm: ``qd``.

The processes that run these parts:

- ``replica`` has the store and the API server. It makes backups (``recovery``) and finds problems (``diagnosis``).
- ``manager`` has the controllers and the scheduler.
- ``testing`` and ``envtest`` run a whole control plane for a test.

Shared parts:

- ``transport``: gRPC, HTTP ports and TLS. ``network``: routes and firewall rules between machines.
- ``local``: starts and finds programs on this machine.
- ``base``: errors, clocks, files and the like. ``pb``: the generated messages.
"""

import sys

# A clone keeps its virtual environment when it gets newer sources, which an older Python cannot parse.
if sys.version_info < (3, 14):
    sys.exit(
        f"error: Quarterdeck needs Python 3.14 or newer, but {sys.executable} is {sys.version.split()[0]}.\n"
        "In a clone, run: rm -rf .venv && make setup PYTHON=python3.14\n"
        "That keeps a local cluster's data. For machines, see docs/operating/upgrading.md"
    )

from controlplane.base.processes import stderr_copy

stderr_copy.install()
