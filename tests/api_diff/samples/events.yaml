apiVersion: events.k8s.io/v1
kind: Event
metadata: {name: web.2}
regarding: {apiVersion: v1, kind: Pod, name: web, namespace: api-diff}
eventTime: "2025-01-01T00:00:00.000000Z"
type: Warning
reason: Failed
action: Pull
note: failed
reportingController: example.com/tests
reportingInstance: one
series: {count: 2, lastObservedTime: "2025-01-01T00:01:00.000000Z"}
