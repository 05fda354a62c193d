"""Finds bugs of operators with faults: ``qd operator test`` and its pytest fixture (docs/reference/operators.md).

Start reading at ``sweep``. It runs each scenario without faults, plans the trials, and confirms what they find.

What to try:
    ``scenario`` reads scenarios, and ``samples`` makes them up. ``faults`` names the faults and their points, and
    ``plan`` finds and orders the points.
Starting the operator as its Deployment would:
    ``manifests`` reads files and kustomizations, ``installation`` prepares them, ``deployment`` finds the operator's
    pod, ``webhooks`` routes and certifies, and ``storage_classes`` adds classes. ``pod`` gives the process its
    variables and files, ``launcher`` mounts them, and ``output`` explains a failed start.
One trial, in a process of its own (``workers``, ``worker``), as far as the machine's capacity allows:
    ``trial`` performs the steps as the ``user``. A ``rig`` joins the operator's ``process``, the ``relay`` between
    operator and API, the ``injections`` that disturb it, and the ``recorder`` of the store's history.
The verdict, in pure functions:
    ``records`` is what a trial returns, ``fields`` makes objects comparable, and ``compare`` finds the differences.
    ``alternatives`` names other steps whose outcome is right too, and ``health`` checks the runs without faults.
For people:
    ``cli``, ``testers`` (pytest), ``options``, ``results``, ``report``, ``report_files`` and ``role``.
"""
