"""Restores the whole state. Each kind of target has its module.

- ``running``: a running cluster. ``way_back`` saves its present state first.
- ``local``: a stopped local cluster. ``local_settings`` keeps its installation.
- ``member``: one data directory of a new cluster.
- ``first_machine``: an empty machine, for ``qd server --restore``. ``newest`` finds its installation.

``target`` chooses between the first two, and ``differences`` prints where the snapshot's settings differ.
``missing`` says what a snapshot does not bring back.
``controlplane.recovery.restore`` loads the state.
"""
