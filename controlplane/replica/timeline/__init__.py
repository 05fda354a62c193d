"""Records the entries of ``qd timeline``. ``diagnosis.timeline`` has their limits.

Start with ``recorder``, which follows elections, Events and findings. ``outages`` finds the nodes and Services that do
not serve, and ``calls`` reports what users do. ``copies`` keeps the entries in a replica's file and in the store.
"""
