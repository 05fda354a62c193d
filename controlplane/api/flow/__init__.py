"""API Priority and Fairness: every request waits here until the replica has room for it.

Start with ``control``, which starts, queues and refuses requests.

- ``schemas`` matches requests to FlowSchemas and priority levels; ``defaults`` has those that every cluster has.
- ``queues`` has the state: levels, flows, classes of requests and tickets.
- ``capacity`` derives the number of seats from the lag of the event loop.
- ``interceptor`` selects the gRPC methods that are not part of the resource API, such as those of the etcd API.
  ``calls`` admits their calls.
- ``metrics`` and ``report`` show what happens.
"""
