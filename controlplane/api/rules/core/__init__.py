"""Rules of the core group. Most kinds have one module with their name; ``claim`` is for PersistentVolumeClaims.

``pod`` validates pods and pod templates. It calls the ``pod_*`` modules for the parts of a spec: containers, volumes,
resources, scheduling and security. ``pod_defaults``, ``pod_update``, ``pod_status`` and ``pod_warnings`` have the other
steps of a write. ``quantities`` has the rules for lists of resources, which several kinds share.
"""
