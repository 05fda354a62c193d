"""The controllers of persistent storage.

Start reading at ``volumes``, which binds claims to volumes, and creates and deletes local volumes.

``ephemeral_volumes`` creates the claims of ephemeral volumes, and ``attribute_classes`` protects
VolumeAttributesClasses that are in use. ``attachments`` and ``attachments_decide`` attach CSI volumes to the nodes of
kubelets.
"""
