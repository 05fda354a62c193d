apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: api-diff}
value: 1000
globalDefault: false
preemptionPolicy: Never
description: for tests
