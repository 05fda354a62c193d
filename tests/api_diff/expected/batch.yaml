- deliberate: Times of a Job that differ only by a fraction of a second are equal, because fractions are never stored.
  reason: The write changes nothing. Kubernetes refuses a client that sends the same time twice.
  kind: ^Job$
  name: too lax
  case: 'Time = "[^"]*\.5Z"'
- gap: A patch of a Job's uid is refused for the uid alone, not also for the labels that contain it.
  kind: ^Job$
  case: patch the uid
  name: cause missing
- deliberate: >-
    A new Job whose labels equal those of its pod template, and include `batch.kubernetes.io/job-name`, gets the other
    generated labels too.
  reason: A Job that is restored from a backup must get back the labels that contain its uid.
  kind: ^Job$
  case: batch\.kubernetes\.io/job-name
  name: other value
  path: ^metadata\.labels\.(batch\.kubernetes\.io/)?(job-name|controller-uid)$
  kubernetes: ^absent$
