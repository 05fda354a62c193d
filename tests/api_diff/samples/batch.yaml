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
metadata: {name: labelled, labels: {app: batch}}
spec:
  template: {metadata: {labels: {app: batch}}, spec: {restartPolicy: Never, containers: [{name: work, image: work}]}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: manual}
spec:
  manualSelector: true
  selector: {matchLabels: {run: one}, matchExpressions: [{key: run, operator: In, values: [one]}]}
  template: {metadata: {labels: {run: one}}, spec: {restartPolicy: Never, containers: [{name: work, image: work}]}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: indexed}
spec:
  completionMode: Indexed
  completions: 10
  parallelism: 3
  backoffLimitPerIndex: 2
  maxFailedIndexes: 4
  podReplacementPolicy: Failed
  managedBy: example.com/queue
  podFailurePolicy:
    rules:
    - {action: FailIndex, onExitCodes: {containerName: work, operator: In, values: [1, 42]}}
    - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}
    - {action: FailJob, onExitCodes: {operator: NotIn, values: [0, 3]}}
  successPolicy: {rules: [{succeededIndexes: "0,2-4", succeededCount: 2}, {succeededCount: 8}]}
  template: {spec: {restartPolicy: Never, containers: [{name: work, image: "work:1"}]}}
status:
  active: 2
  ready: 2
  terminating: 1
  succeeded: 4
  failed: 3
  completedIndexes: 0,2-4
  failedIndexes: "5"
  startTime: "2025-01-01T00:00:00Z"
  uncountedTerminatedPods: {succeeded: [first], failed: [second]}
---
apiVersion: batch/v1
kind: Job
metadata: {name: complete, labels: {app: batch}}
spec:
  selector: {}
  template:
    metadata: {labels: {job-name: complete}}
    spec: {restartPolicy: Never, containers: [{name: work, image: "work:1"}]}
status:
  active: 0
  terminating: 0
  succeeded: 1
  startTime: "2025-01-01T00:00:00Z"
  completionTime: "2025-01-01T00:01:00Z"
  conditions:
  - {type: SuccessCriteriaMet, status: "True"}
  - {type: Complete, status: "True", reason: CompletionsReached, message: text,
     lastProbeTime: "2025-01-01T00:01:00Z", lastTransitionTime: "2025-01-01T00:01:00Z"}
---
apiVersion: batch/v1
kind: Job
metadata: {name: failed}
spec:
  template: {spec: {restartPolicy: Never, containers: [{name: work, image: "work:1"}]}}
status:
  failed: 7
  startTime: "2025-01-01T00:00:00Z"
  conditions: [{type: FailureTarget, status: "True"}, {type: Failed, status: "True"}]
---
apiVersion: batch/v1
kind: Job
metadata: {name: gang}
spec:
  parallelism: 2
  scheduling:
    schedulingPolicy: {basic: {}, gang: {minCount: 2}}
    schedulingConstraints: {topology: [{key: zone}]}
    disruptionMode: {all: {}, single: {}}
    resourceClaims: [{name: gpu, resourceClaimName: gpu, resourceClaimTemplateName: gpu}]
  template: {spec: {restartPolicy: Never, containers: [{name: work, image: "work:1"}]}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: gang}
spec:
  schedule: "@daily"
  jobTemplate:
    spec:
      parallelism: 2
      scheduling:
        schedulingPolicy: {basic: {}, gang: {minCount: 2}}
        schedulingConstraints: {topology: [{key: zone}]}
        disruptionMode: {all: {}, single: {}}
        resourceClaims: [{name: gpu, resourceClaimName: gpu, resourceClaimTemplateName: gpu}]
      template: {spec: {restartPolicy: Never, containers: [{name: work, image: "work:1"}]}}
---
apiVersion: batch/v1
kind: CronJob
metadata: {name: interval}
spec:
  schedule: "@every 1h30m"
  concurrencyPolicy: Replace
  jobTemplate:
    metadata: {annotations: {example.com/note: text}}
    spec:
      activeDeadlineSeconds: 600
      ttlSecondsAfterFinished: 60
      manualSelector: false
      suspend: false
      completionMode: Indexed
      completions: 10
      parallelism: 3
      backoffLimitPerIndex: 2
      maxFailedIndexes: 4
      podReplacementPolicy: Failed
      managedBy: example.com/queue
      podFailurePolicy:
        rules:
        - {action: FailIndex, onExitCodes: {containerName: work, operator: In, values: [1, 42]}}
        - {action: Ignore, onPodConditions: [{type: DisruptionTarget, status: "True"}]}
        - {action: FailJob, onExitCodes: {operator: NotIn, values: [0, 3]}}
      successPolicy: {rules: [{succeededIndexes: "0,2-4", succeededCount: 2}, {succeededCount: 8}]}
      template: {spec: {restartPolicy: Never, containers: [{name: work, image: "work:1"}]}}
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
status:
  lastScheduleTime: "2025-01-01T00:00:00Z"
  lastSuccessfulTime: "2024-12-31T00:00:00Z"
  active:
  - {apiVersion: batch/v1, kind: Job, namespace: api-diff, name: nightly-1, resourceVersion: "7", fieldPath: spec,
     uid: 6ba7b810-9dad-11d1-80b4-00c04fd430c8}
---
refused: the Jobs of a CronJob get a generated selector
apiVersion: batch/v1
kind: CronJob
metadata: {name: selecting}
spec:
  schedule: "@hourly"
  jobTemplate:
    spec:
      selector: {matchLabels: {run: one}, matchExpressions: [{key: run, operator: In, values: [one]}]}
      template: {metadata: {labels: {run: one}}, spec: {restartPolicy: Never, containers: [{name: work, image: work}]}}
