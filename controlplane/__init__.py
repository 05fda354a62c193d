"""The control plane. ``docs/internals/architecture.md`` describes the layers, the path of a write and the invariants.

Start with ``replica.app``, which connects all parts of one replica. A package imports only those in the lines below it.

- Clusters for tests: ``envtest``, ``testing``.
- Programs for people: ``cli``, ``console``, ``doctor``.
- Processes on a machine: ``machine`` (a cluster of several machines), ``local`` (a cluster on one machine).
- One replica: ``server``; its backups: ``recovery``.
- Acting on objects: ``manager``; ``rebalance``, ``cloud``; ``controllers``, ``scheduler``, ``network``.
  Beside ``cloud`` is ``forecast``, which predicts the effects of a failure or a drain.
- An external etcd as the store: ``external``. Finding problems: ``diagnosis``.
- Kubernetes' API: ``client``, ``rest`` (HTTP), ``api`` (the meaning of requests).
- etcd's API: ``etcd``; below it consensus (``raft``) and the state machine (``store``).
- Shared parts: ``transport``, ``kube``, ``base``, and the generated messages in ``pb``.

``config`` has the settings of a replica.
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
