"""The views of nodes. A view has the objects that one node needs, and a replica sends it on one stream.

A view consists of *topics*, such as all Services or the addresses that one selector of a NetworkPolicy matches. The
changes of a topic are encoded once for all its nodes. A node that changes replicas gets only what it lacks.

Start with ``topics``. ``contents`` says which parts of objects nodes get, and ``policies`` which policies and addresses
each node needs. ``pod_objects`` adds the ConfigMaps and Secrets of its pods, and ``ingress_secrets`` the versions of
certificates. Both use ``object_changes``. ``publisher`` runs in a replica, and ``node_view`` on a node.
"""
