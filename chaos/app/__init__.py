"""``qd chaos app``: runs a user's application on a temporary cluster, and plays one trial for each fault.

The trials are ordinary experiments, which ``chaos.run.runner`` plays. Start with ``cli``, and then ``session``.

| job | modules |
|---|---|
| read the manifests, and adapt them to the cluster | ``manifests``, ``volumes`` |
| create and remove the cluster, and give it images | ``cluster``, ``images`` |
| apply the manifests, and say why pods do not start | ``startup``, ``obstacles`` |
| find the URLs, and let the user's check reach them | ``discovery``, ``gateway`` |
| choose the trials, and fit them into the time | ``plan`` |
| keep the trials independent of each other | ``conductor``, ``placement`` |
"""
