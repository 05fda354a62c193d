apiVersion: events.k8s.io/v1
kind: Event
metadata: {name: web.2}
regarding: &pod {apiVersion: v1, kind: Pod, name: web, namespace: api-diff, uid: one, resourceVersion: "7", fieldPath: spec}
related: *pod
eventTime: "2025-01-01T00:00:00.000000Z"
type: Warning
reason: Failed
action: Pull
note: failed
reportingController: example.com/tests
reportingInstance: one
series: {count: 2, lastObservedTime: "2025-01-01T00:01:00.000000Z"}
# A new Event must leave these fields empty.
deprecatedSource: {component: "", host: ""}
deprecatedCount: 0
deprecatedFirstTimestamp: null
deprecatedLastTimestamp: null
