apiVersion: batch/v1
kind: Job
metadata: {name: simple}
spec:
  parallelism: 2
  completions: 4
  backoffLimit: 3
  activeDeadlineSeconds: 600
  ttlSecondsAfterFinished: 60
  suspend: true
  podReplacementPolicy: TerminatingOrFailed
  template:
    metadata: {labels: {app: batch}}
    spec: {restartPolicy: OnFailure, nodeSelector: {pool: batch}, containers: [{name: work, image: "work:1"}]}
status:
  active: 2
  ready: 1
  succeeded: 1
  failed: 1
  startTime: "2025-01-01T00:00:00Z"
  conditions: [{type: Suspended, status: "True", lastTransitionTime: "2025-01-01T00:00:00Z"}]
---
apiVersion: batch/v1
kind: Job
metadata: {name: manual}
spec:
  manualSelector: true
  selector: {matchLabels: {run: one}}
  template: {metadata: {labels: {run: one}}, spec: {restartPolicy: Never, containers: [{name: work, image: work}]}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: nightly}
spec:
  schedule: 30 2 * * 1-5
  timeZone: Europe/Berlin
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 120
  suspend: true
  successfulJobsHistoryLimit: 2
  failedJobsHistoryLimit: 2
  jobTemplate:
    metadata: {labels: {app: nightly}}
    spec:
      backoffLimit: 1
      template: {spec: {restartPolicy: Never, containers: [{name: work, image: "work:1"}]}}
status: {lastScheduleTime: "2025-01-01T00:00:00Z", active: [{kind: Job, name: nightly-1}]}
