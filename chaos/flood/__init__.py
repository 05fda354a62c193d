"""Load generators that overload a test cluster. Each runs in its own process, so that it cannot delay the steady load.

Start with ``generators``, which starts and stops these processes, and defines their orders and their tallies.

- ``__main__`` is the program of a generator. It runs the clients of one order.
- ``clients`` has what one client does: repeat a request, or keep a watch or a node's session open.
- ``tenant`` creates the service accounts and objects that the clients use.
- ``http1`` and ``kube`` are cheap clients, which the benchmarks use too.
- ``handshakes`` gives these clients the same cost of TLS on every machine.
- ``simulated_agent`` runs the real agent's session for a node without containers.
- ``dns`` finds the DNS server of a node, and builds queries.

``chaos.faults.floods`` makes faults of them, and ``chaos.workload.bystanders`` measures what other programs notice.
"""
