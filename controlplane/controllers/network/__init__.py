"""The controllers of Services. Start reading at ``endpointslice``, from whose slices ``endpoints`` makes the older
form.

``load_balancer`` publishes the addresses of nodes, and ``api_service`` those of the replicas.
``endpointslice_mirroring`` creates slices from Endpoints that users write. ``service_cidr`` publishes the range of
Service addresses.
"""
