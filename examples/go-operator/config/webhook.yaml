# Optional; served with --webhook. envtest replaces the Service with the address of the test.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: notebook-operator
webhooks:
  - name: greeting.example.quarterdeck.io
    admissionReviewVersions: [v1]
    sideEffects: None
    clientConfig:
      service: {name: notebook-operator, namespace: default, path: /mutate-example-quarterdeck-io-v1-notebook}
    rules:
      - {apiGroups: [example.quarterdeck.io], apiVersions: [v1], resources: [notebooks], operations: [CREATE, UPDATE]}
