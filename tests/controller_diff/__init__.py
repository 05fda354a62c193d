"""Kubernetes judges our controllers and our scheduler: ``python -m tests.controller_diff --help``.

A *history* is a list of steps of users and kubelets. After each step, the control plane settles, and its objects are
reduced to a *state*, which has no random names and no times.

``histories``   generates histories from seeds, with the values of ``options``; ``placements`` those for the scheduler
``player``      plays a history on either control plane
``states``      reduces objects to a state
``kubernetes``  kube-apiserver, kube-controller-manager and kube-scheduler, in real time
``simulated``   our API, controllers and scheduler, in virtual time; ``faults`` interrupts them
``limits``      runs time limits under clock jumps and changes of leader: ``python -m tests.controller_diff.limits``
``rules``       what must hold after every write
``comparison``  finds, explains and shrinks differences; ``recorded`` keeps them with Kubernetes' answers
"""
