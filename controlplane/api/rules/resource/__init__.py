"""Rules of the group ``resource.k8s.io``, for dynamic resource allocation.

``claims`` has DeviceClasses, ResourceClaims and their templates, ``claim_status`` the allocation of a claim, ``slices``
the devices that drivers publish and DeviceTaintRules, and ``parts`` what these share.
"""
