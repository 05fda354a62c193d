"""The controller for the backups of persistent volumes. ``kube.backups`` describes its objects.

``controller``   decides what runs when, and reports; start reading here
``restores``     carries out restore orders: restores, moves and failovers
``agents``       sends jobs to agents, and collects their results
``inventory``    the volumes with their claims, pods and backups
``backups_decide``   which backups are due and which have expired
"""
