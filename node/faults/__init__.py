"""Faults of Services and DNS, which chaos runs order from the proxies of a local cluster. Other clusters have none.

Start with ``server``, which takes the ``orders``. ``connections`` applies an order to TCP connections, and ``callers``
finds their pods. ``headless`` leads the connections to headless Services through the proxy.
"""
