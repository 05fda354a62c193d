"""``qd chaos app``: runs a user's application on a temporary cluster, and plays one trial for each fault.

The trials are ordinary experiments, which ``chaos.run.runner`` plays. Start with ``cli``, and then ``session``.

| job | modules |
|---|---|
| read folders, charts and exported objects | ``sources``, ``exports``, ``hooks`` |
| adapt the manifests to the cluster | ``manifests``, ``volumes``, ``certificates`` |
| create and remove the cluster, and give it images | ``cluster``, ``images`` |
| keep pods away from real systems | ``confinement``, ``private_network`` |
| apply the manifests, and say why pods do not start | ``startup``, ``obstacles``, ``pod_reports`` |
| let the clients pass NetworkPolicies | ``policies`` |
| find what operators create, and what pods write | ``operated``, ``evidence`` |
| find the URLs, and let the user's check reach them | ``discovery``, ``answers``, ``gateway`` |
| find which workload calls which Service | ``dependencies`` |
| choose the trials, and fit them into the time | ``plan`` |
| send the requests without a fault, and find the pods that they need | ``control`` |
| keep the trials independent of each other | ``conductor``, ``placement`` |
| apply the advice, and repeat the failed trials | ``proof``, ``patches`` |
"""
