"""The life of pods on this node. Start reading at ``pods``, which has one ``pod_worker`` for each pod.

A pod worker has one ``container_worker`` for each container. ``container_config`` prepares a run, ``supervision``
watches it with ``probes`` and ``hooks``, and ``container_end`` stops it. ``pod_status`` reports the result.
``admission`` decides whether a pod may start, and ``eviction`` whether it may stay. ``endpoint_removal`` delays the
stop signal until the pod gets no more new connections.
``reserves`` finds the pod that uses up the machine, from the measurements of ``consumption``.

``pod_scope`` has the state that the containers of a pod share. ``api_variables`` and ``service_links`` provide
environment variables, through ``variable_cache``. ``usage`` measures containers, and ``ignored_fields`` finds fields
that have no effect here. ``pod_objects`` updates volumes from the node's view. ``timers`` lets the next agent continue
a pod's time limits.
"""
