"""The controllers that work on objects of all kinds, or on the API itself. Start reading at ``gc``.

``gc``, ``namespace``, ``extension_content``, ``custom_resources`` and ``cleanup`` delete objects. ``resourcequota`` and
``state_metrics`` count them, and ``storage_migration`` rewrites them. ``aggregation`` and ``flow_schemas`` maintain
settings of the API. ``policy_status`` checks the types in admission policies.
"""
