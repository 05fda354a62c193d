"""Runs whole clusters inside a test. The package ``quarterdeck`` and its pytest plugin are built on this.

``cluster`` is the public interface, and runs all parts (``site``) on an event loop in its own thread. ``replicas`` are
the product's replicas, in one process. ``nodes`` are agents with simulated containers (``played``), which run, become
ready, fail and print as the test specifies. ``operators`` tests operators on such clusters, by injecting faults.
"""
