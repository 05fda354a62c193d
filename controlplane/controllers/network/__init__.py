"""The controllers of Services. Start reading at ``endpointslice``, from whose slices ``endpoints`` makes the older
form.

``load_balancer`` publishes the addresses of nodes, and ``api_service`` those of the replicas.
"""
