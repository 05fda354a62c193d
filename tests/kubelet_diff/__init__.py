"""A real kubelet judges our agent: ``python -m tests.kubelet_diff --help``.

A *history* describes a pod in small parts, creates it, and then acts on it. It is played on several nodes at once.
After each step, the nodes settle, and each copy of the pod is reduced to a *state*: its facts without names and times.

``histories``   generates histories from seeds, with the parts of ``pods``
``witness.go``  runs in each container, reports what it sees, and obeys ``containers``
``player``      plays a history on one node; ``states`` reduces the pod to facts
``comparison``  keeps the plays in step, and explains their differences; ``recorded`` keeps the kubelet's answers
``cluster``     the test machines; ``restarts`` kills, stops and upgrades their agents
"""
