"""Runs whole clusters inside a test. The package ``quarterdeck`` and its pytest plugin are built on this.

``cluster`` is the public interface, and runs all parts (``site``) on an event loop in its own thread. ``replicas`` are
the product's replicas, in one process. ``nodes`` are agents with ``simulated_containers``, which run, become ready,
fail and print as the test specifies. ``operators`` tests operators on such clusters, by injecting faults.

- Start with ``cluster``. It provides a ``kubeconfig``, ``metrics``, and a ``clock`` that the test can move forward.
- ``real_node`` runs pods as processes, and ``unready`` explains why pods are not ready.
- ``load`` imports the modules without side effects, and ``guard`` cleans up after a killed test run.
"""
