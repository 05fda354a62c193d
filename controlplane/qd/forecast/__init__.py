"""The forecast: what happens if a machine or a zone fails, or is drained. Start with ``predict``.

- ``objects`` reads the cluster, with one list for each kind. ``sources`` reads any Kubernetes, or a dump. All other
  modules are pure.
- ``stock`` has the timers and rules of Kubernetes' own control plane.
- ``index`` relates these objects to each other, once for all faults.
- ``playback`` plays one fault on the scheduler's ``simulation``, and ``explain`` turns its end state into findings.
- ``majority`` knows the replicas, and ``volumes`` the volumes that are tied to nodes.
- ``result`` has the types of the answer.
"""
