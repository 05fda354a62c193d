# The differences from Kubernetes that we keep. `make docs` publishes their reasons.
#
# An entry covers the differing `fields` if all patterns of `when` occur in the text of the difference. The comparison
# then goes on, unless the difference is `lasting`. Only lasting ones may refer to steps and to the earlier state.

- name: unused claim
  why: A bound claim lacks the condition `Unused`, a beta feature that tells since when no pod has used it.
  fields: PersistentVolumeClaim.Unused
  when: ['^- PersistentVolumeClaim .*Unused=']

- name: empty slice
  why: An EndpointSlice without endpoints has the Service's ports, so that the first endpoint needs no new slice.
  fields: EndpointSlice.(ports?|protocol)
  when: ['^- EndpointSlice (?!.*(endpoints|ports)=)']

- name: rollout under way
  why: >-
    When a rollout begins, `Progressing` stops saying that an earlier ReplicaSet has successfully progressed.
    Kubernetes keeps that condition in some cases.
  fields: Deployment.(Progressing|other)
  when: ['^- Deployment .*Progressing=True/NewReplicaSetAvailable', '^\+ Deployment .*Progressing=True']

- name: revision of a deleted set
  why: Kubernetes creates a ControllerRevision again while its StatefulSet is being deleted in the foreground. We do not.
  fields: ControllerRevision.*|StatefulSet.(currentRevision|currentReplicas)
  when: ['^. StatefulSet .*foregroundDeletion']

- name: scheduler error
  why: >-
    A pod whose claim is reserved for an unsuitable volume is `Unschedulable`. Kubernetes nominates a node, and tries
    to bind the claim.
  fields: Pod.(waits|nominated)
  when: ['^- Pod user (?!.*Unschedulable)', '^= PersistentVolume .*claim=a .*Available']

- name: unsuitable volume
  why: When such a claim is deleted, its volume stays `Available`. Kubernetes has half bound it, and releases it.
  fields: PersistentVolume.phase
  when: ['^> .*claimRef: \{namespace: \$H, name: a\}', '^< PersistentVolumeClaim a .*Pending', '^< Pod user', '^- PersistentVolume .*claim=a .*Released', '^\+ PersistentVolume .*claim=a .*Available']
  lasting: true

- name: changed schedule
  why: >-
    A CronJob with a new schedule does not make up for a start that would have been due before the change. Histories
    set the annotation `quarterdeck.dev/schedule-since` to get past this.

- name: retention policy
  why: >-
    A StatefulSet applies its retention policy to the claims of all its pods at once. With `OrderedReady`, Kubernetes
    stops at the first unavailable pod, so a claim may be deleted although the policy has been changed to `Retain`.
  fields: PersistentVolumeClaim.owners
  when: ['^> \{create: StatefulSet(?!.*Parallel)', '^= StatefulSet (?!.*availableReplicas=(\d) .* replicas=\1)|^= Pod .* terminating']
  lasting: true

- name: Job pod deleted by force
  why: >-
    A Job's pod that is deleted by force counts as failed, and not as terminating, because its node may be gone.
    Kubernetes waits for its final status.
  fields: (Job|Pod)\..*
  when: ['^> \{pod: force.*\n<', '^- Job .*terminating=', '^[-=] Pod .*job-tracking.* terminating']
  lasting: true

- name: terminating pod on a tainted node
  why: A pod that is already terminating gets no condition `DisruptionTarget` when its node is tainted.
  fields: Pod.disrupted
  when: ['^- Pod .*DeletionByTaintManager.* terminating', '^\+ Pod .* terminating']

- name: adopted daemon pod
  why: >-
    Only its revision decides whether a DaemonSet's pod is up to date. Kubernetes also accepts an equal label
    `pod-template-generation`, so it takes the outdated pods of an orphaned predecessor for updated ones.
  fields: (DaemonSet|Pod)\..*
  when: ['^> \{delete: DaemonSet.*Orphan', '^> \{(create: DaemonSet|patch: DaemonSet.*template).*\n<', '^[-=] DaemonSet .*updatedNumber']
  lasting: true

- name: paused without history
  why: >-
    A paused Deployment with `revisionHistoryLimit: 0` keeps the old ReplicaSet that it scales up. Kubernetes deletes
    it in the same step, and is left without pods.
  fields: (Deployment|ReplicaSet|Pod)\..*
  when: ['^> .*revisionHistoryLimit: 0', '^> .*paused: true', '\A(?![\s\S]*^[-=] ReplicaSet)']
  lasting: true

- name: new template with a new size
  why: >-
    A Deployment that gets a new template together with a new size starts no pods of the old templates. Kubernetes
    first resizes the old ReplicaSets.
  fields: (Deployment|ReplicaSet|Pod)\..*
  when:
    - '^> \{patch: Deployment(?=.*\btemplate: ).*\breplicas: .*\n<|^> \{delete: Deployment.*Orphan[\s\S]*^> \{create: Deployment.*\n<'
    - '^- (ReplicaSet .*wanted=|Pod .* terminating)'
    - '\A(?![\s\S]*^[-=] Deployment .*DeploymentPaused)'
  lasting: true

- name: spread after shrinking
  why: >-
    A ReplicaSet, ReplicationController or Job that shrinks keeps its topology spread constraints, and counts its earlier
    choices. Kubernetes may empty a zone or a node. No history compares the nodes of these pods.

- name: deadline of a rollout under way
  why: A rollout can exceed its deadline although Kubernetes keeps the condition of the earlier one.
  fields: Deployment.Progressing
  when: ['^> .*progressDeadlineSeconds: 2\}', '^- Deployment .*NewReplicaSetAvailable', '^\+ Deployment .*DeadlineExceeded']
  lasting: true

- name: paused rollout
  why: >-
    A paused Deployment with pods in several ReplicaSets keeps their sizes until `replicas` changes. Kubernetes resizes
    them to `replicas` plus `maxSurge`.
  fields: (Deployment|ReplicaSet|Pod)\..*
  when: ['^> \{patch: Deployment, name: a, spec: \{(paused: true|strategy).*\n<', '^> .*paused: true', '^- ReplicaSet .*wanted=']
  lasting: true

- name: victims within a budget
  why: >-
    If a disruption budget allows some evictions, preemption spends them on the least important pods. Kubernetes spends
    them on the most important ones, and may evict those.
  fields: (Pod|PodDisruptionBudget)\..*
  when: ['^< PodDisruptionBudget .*disruptionsAllowed=', '^- Pod .*PreemptionByScheduler', '^\+ Pod .*PreemptionByScheduler']
  lasting: true

- name: suspended work queue
  why: A Job without `completions` that completes through its suspension also gets the condition `Suspended`.
  fields: Job.Suspended
  when: ['^\+ Job .*SuccessCriteriaMet=True.*Suspended=True']

- name: order of nodes
  why: A DaemonSet updates its nodes in the order of their names. Kubernetes uses a random order.
  fields: Pod.other
  when: ['^= DaemonSet ', '^- Pod .* terminating', '^\+ Pod .* terminating']
  lasting: true

- name: reserved volume
  why: >-
    A claim for which volumes are reserved gets the smallest of them, or waits if that one does not fit. Kubernetes may
    give it another volume, and thereby other data.
  fields: (PersistentVolume|PersistentVolumeClaim|Pod)\..*
  when: ['^> .*claimRef: \{namespace: \$H, name: a\}', '^[-=] PersistentVolume .*claim=a .*Available', '^- PersistentVolumeClaim .*Bound']
  lasting: true

- name: taken ordinal
  why: >-
    If a foreign pod has the name of an ordinal, a `Parallel` StatefulSet stops after the batch of creations that fails.
    Our batches contain only the missing pods, and all claims come first. Those of Kubernetes count all ordinals.
  fields: (PersistentVolumeClaim|Pod|StatefulSet|PodDisruptionBudget|EndpointSlice)\..*
  when: ['^> \{create: StatefulSet.*Parallel', '^= Pod a-\d app=b ']
  lasting: true

- name: unavailable outdated pods
  why: >-
    With `maxUnavailable: 1`, a `Parallel` StatefulSet replaces its unavailable outdated pods one at a time, because
    they may still serve, as during `minReadySeconds`. Kubernetes stops them all at once.
  fields: Pod.terminating|StatefulSet.currentReplicas
  when:
    - '^> \{create: StatefulSet.*Parallel'
    - '^= Pod .* terminating|^[=+] StatefulSet .*updatedReplicas='  # our update has begun
    - '^> .*minReadySeconds: 1000000|\A(?![\s\S]*^\+ Pod .* ready )'  # the pods that we keep are unavailable
    - '^- Pod .* terminating'
    - '\A(?![\s\S]*^\+ Pod .* terminating)'
  lasting: true

- name: shared host port
  why: >-
    If two pods have bypassed the scheduler with the same host port, it stays taken until both have ended. Kubernetes
    frees it with the first one.
  fields: Pod.(bound|waits|nominated|disrupted|terminating|other)|PodDisruptionBudget\..*
  when: ['(hostPort: 80[^}]*\}).*(nodeName: \$H-n\d)[\s\S]*\1.*\2', '^> \{create: Pod, name: (probe|free).*hostPort']
  lasting: true

- name: terminating victims
  why: >-
    Preemption treats a pod that is already terminating as gone. Kubernetes weighs it like any other victim, and
    subtracts it from spread constraints that have never counted it.
  fields: Pod.(nominated|disrupted|terminating|other)|PodDisruptionBudget\..*
  when: ['^> \{create: Pod, name: free.*\n<', '^< Pod p\d .* terminating']
  lasting: true

- name: equal pods of a Job
  why: Of equally old pods, an Indexed Job with less parallelism stops those of the highest indexes. Kubernetes stops any.
  fields: Pod.other
  when: ['^> \{patch: Job.*parallelism.*\n<', '^= Job ']
  lasting: true

- name: preemption beside binding
  why: >-
    Preemption runs beside the binding of other pods. So a less important pod may get its node first, and become a
    victim. Kubernetes handles one pod after another.
  fields: (Pod|PodDisruptionBudget)\..*
  when: ['^< Pod free-.*waits=.*\n< Pod free-.*waits=', '^\+ Pod free-.* bound ']
  lasting: true

- name: nested foreground deletion
  why: >-
    A deletion in the foreground waits for all blocking dependents. If one further down has been deleted in the
    foreground before, Kubernetes suspects a cycle and stops waiting.
  fields: ConfigMap\..*
  when: ['^> \{delete: .*Foreground[\s\S]*^> \{delete: .*Foreground', '^\+ ConfigMap .*foregroundDeletion']
  lasting: true

- name: dependent that does not block
  why: >-
    A deletion in the foreground also handles the dependents that do not block it. Kubernetes may remove its finalizer
    first, and then leaves them alone while another finalizer keeps their owner.
  fields: ConfigMap\..*
  when: ['blockOwnerDeletion: false', '^> \{delete: .*Foreground.*\n<', '^= ConfigMap .*finalizers=example.com/kept .*terminating']
  lasting: true

- name: current revision
  why: >-
    A StatefulSet's revision becomes the current one only when all its pods are available. Kubernetes does not wait
    for `minReadySeconds`, so pods below a later partition may get a revision that has never been available.
  fields: StatefulSet.(currentRevision|currentReplicas)|ControllerRevision.*
  when: ['^> .*minReadySeconds: 1000000', '^\+ StatefulSet (?!.*availableReplicas=(\d) .* replicas=\1).*readyReplicas=']
  lasting: true
