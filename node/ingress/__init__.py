"""Serves Ingresses on ports 80 and 443 of a node. Start reading at ``server``.

The server is a process of its own, so that no client and no Ingress can stop the agent or delay its heartbeats. The
agent runs it (``process``) only while an Ingress has the address of this node in its status (``watch``). In the server
(``server``), ``routes`` finds the Service for a request, ``policies`` what annotations ask for, ``backends`` the
endpoints, and ``certificates`` the certificate for a host name. ``forward`` chooses endpoints until one answers. For
each of them, ``exchange`` passes the request and its answer on, with the ``headers`` of a proxy, over ``connections``.
``answers`` parses what the endpoint sends, and ``outliers`` finds endpoints that hang.
``metrics`` counts the requests, and ``metrics_link`` brings the counts to the agent.
"""
