apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: notebooks.example.quarterdeck.io
spec:
  group: example.quarterdeck.io
  scope: Namespaced
  names: {kind: Notebook, plural: notebooks, singular: notebook}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      schema:
        openAPIV3Schema:
          type: object
          properties:
            spec:
              type: object
              properties:
                workers: {type: integer, minimum: 0, maximum: 20}
                greeting: {type: string}
            status:
              type: object
              properties:
                observedGeneration: {type: integer}
                ready: {type: boolean}
