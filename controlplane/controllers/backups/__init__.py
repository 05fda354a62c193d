"""The controller for the backups of persistent volumes. ``kube.backups`` describes its objects, and
docs/operating/backup.md its invariants. ``tests/sim/volumes`` checks them under random faults.

``controller``       runs the parts below, and reports; start reading here
``saves``            starts backups, and grants the turns for their pauses
``restores``         carries out restore orders: restores, moves, fail-overs and undos
``order_start``      finds the volumes and the sources of a new order
``order_pods``       stops and replaces the pods of an order
``failover``         decides when the volumes of a failed node move by themselves
``replaced``         keeps the directories that orders have replaced, and removes them in the end
``upkeep``           runs the trials, and frees the space of deleted backups
``pack_watch``       notices lost data files, so that a trial starts at once
``catalog``          keeps the list of backups equal to the place, and deletes expired backups
``agents``           sends jobs to agents, and collects their results
``gateway``          starts the process through which agents reach the backups
``inventory``        the volumes with their claims, pods and nodes
``term``             the state that these parts share
``backups_decide``   which backups have expired
"""
