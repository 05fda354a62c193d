apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: gadgets.sample.example.com}
spec:
  group: sample.example.com
  scope: Namespaced
  names: {plural: gadgets, singular: gadget, kind: Gadget, listKind: GadgetList, shortNames: [gd], categories: [all]}
  conversion: {strategy: None}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}, scale: {specReplicasPath: .spec.size, statusReplicasPath: .status.size}}
    additionalPrinterColumns: [{name: Size, type: integer, format: int32, priority: 1, jsonPath: .spec.size}]
    selectableFields: [{jsonPath: .spec.colour}]
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec:
            type: object
            required: [size]
            x-kubernetes-validations: [{rule: self.size < 9, message: too large, reason: FieldValueInvalid, fieldPath: .size}]
            properties:
              size: {type: integer, minimum: 1, maximum: 10, default: 2}
              colour: {type: string, enum: [red, green], pattern: "^[a-z]+$", maxLength: 10, nullable: true}
              port: {x-kubernetes-int-or-string: true}
              labels: {type: object, additionalProperties: {type: string}, x-kubernetes-map-type: granular}
              parts:
                type: array
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys: [name]
                items: {type: object, required: [name], properties: {name: {type: string}}}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
  - {name: v1beta1, served: false, storage: false, deprecated: true, deprecationWarning: use v1,
     schema: {openAPIV3Schema: {type: object}}}
status:
  acceptedNames: {plural: gadgets, singular: gadget, kind: Gadget, listKind: GadgetList, shortNames: [gd], categories: [all]}
  storedVersions: [v1]
  conditions:
  - {type: NamesAccepted, status: "True", reason: NoConflicts, message: no conflicts found, lastTransitionTime: "2025-01-01T00:00:00Z"}
  - {type: Established, status: "True", reason: InitialNamesAccepted, message: the initial names have been accepted,
     lastTransitionTime: "2025-01-01T00:00:00Z"}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: engines.sample.k8s.io, annotations: {api-approved.kubernetes.io: "https://github.com/example/pull/1"}}
spec:
  group: sample.k8s.io
  scope: Cluster
  names: {plural: engines, kind: Engine}
  preserveUnknownFields: false
  conversion:
    strategy: Webhook
    webhook:
      conversionReviewVersions: [v1]
      clientConfig: {service: {namespace: shop, name: converter, path: /convert, port: 8443}}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {scale: {specReplicasPath: .spec.size, statusReplicasPath: .status.size, labelSelectorPath: .status.selector}}
    additionalPrinterColumns: [{name: Ready, type: string, description: the condition, jsonPath: '.status.conditions[?(@.type!="Old")].status'}]
    schema:
      openAPIV3Schema:
        type: object
        title: Engine
        description: an engine
        externalDocs: {description: manual, url: "https://docs.invalid/engines"}
        anyOf: [{required: [spec]}, {properties: {spec: {minProperties: 1}}}]
        properties:
          apiVersion: {type: string}
          kind: {type: string}
          metadata: {type: object, properties: {name: {type: string, maxLength: 20}}}
          spec:
            type: object
            minProperties: 1
            maxProperties: 20
            default: {power: 1.5}
            properties:
              power: {type: number, minimum: 0.5, maximum: 9, exclusiveMinimum: true, exclusiveMaximum: true, multipleOf: 0.5, example: 1}
              since: {type: string, format: date-time, minLength: 1, not: {enum: [never]}}
              share: {x-kubernetes-int-or-string: true, anyOf: [{type: integer}, {type: string}], pattern: "^[0-9]+%?$"}
              tags: {type: array, minItems: 1, maxItems: 5, uniqueItems: false, x-kubernetes-list-type: set, items: {type: string}, default: [new]}
              fuel:
                type: object
                properties: {gas: {type: boolean}, oil: {type: boolean}}
                oneOf: [{required: [gas]}, {required: [oil]}]
                allOf: [{maxProperties: 1}]
              template: {type: object, x-kubernetes-embedded-resource: true, x-kubernetes-preserve-unknown-fields: true}
              serial:
                type: string
                maxLength: 20
                x-kubernetes-validations:
                - {rule: "!oldSelf.hasValue() || self == oldSelf.value()", optionalOldSelf: true, messageExpression: "'is fixed'"}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: pumps.sample.example.com}
spec:
  group: sample.example.com
  scope: Namespaced
  names: {plural: pumps, kind: Pump}
  conversion:
    strategy: Webhook
    webhook: {conversionReviewVersions: [v1, v1beta1], clientConfig: {url: "https://hooks.invalid/convert"}}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    selectableFields: [{jsonPath: .size}]
    schema: {openAPIV3Schema: {type: object, properties: {size: {type: integer}}}}
  - name: v2
    served: true
    storage: false
    subresources: {status: {}}
    selectableFields: [{jsonPath: .size}]
    schema: {openAPIV3Schema: {type: object, properties: {size: {type: integer}}}}
---
refused: Kubernetes does not support these keywords of JSON Schema
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: valves.sample.example.com}
spec:
  group: sample.example.com
  scope: Namespaced
  names: {plural: valves, kind: Valve}
  conversion: {strategy: None, webhook: {clientConfig: {caBundle: c2FtcGxl}}}
  versions:
  - name: v1
    served: true
    storage: true
    schema:
      openAPIV3Schema:
        type: object
        id: valve
        $schema: "http://json-schema.org/schema#"
        $ref: "#/definitions/size"
        definitions: {size: {type: integer}}
        dependencies: {size: [unit]}
        patternProperties: {"^x": {type: string}}
        additionalItems: false
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: pipes.sample.example.com}
spec:
  group: sample.example.com
  scope: Namespaced
  names: {plural: pipes, kind: Pipe}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
status:
  observedGeneration: 1
  acceptedNames: {plural: pipes, kind: Pipe}
  conditions: [{type: Established, status: "True", observedGeneration: 1}]
