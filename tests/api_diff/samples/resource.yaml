apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: api-diff}
spec:
  selectors:
  - cel: {expression: "device.driver == 'gpu.example.com'"}
  - cel: {expression: "cel.bind(gpu, device.capacity['gpu.example.com'], gpu.memory.compareTo(quantity('1Gi')) >= 0)"}
  config: [{opaque: {driver: gpu.example.com, parameters: {mode: shared}}}]
---
apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: api-diff-extended}
spec: {extendedResourceName: example.com/gpu}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: gpus}
spec:
  devices:
    requests:
    - name: main
      exactly:
        deviceClassName: gpu.example.com
        allocationMode: ExactCount
        count: 2
        adminAccess: false
        selectors: [{cel: {expression: "device.attributes['gpu.example.com'].fast"}}]
    - name: spare
      firstAvailable:
      - {name: every, deviceClassName: large, allocationMode: All, selectors: [{cel: {expression: "true"}}]}
      - {name: one, deviceClassName: small, count: 1}
    constraints: [{requests: [main, spare/one], matchAttribute: gpu.example.com/numa}]
    config: [{requests: [main], opaque: {driver: gpu.example.com, parameters: {mode: shared}}}]
status:
  allocation:
    devices:
      results:
      - {request: main, driver: gpu.example.com, pool: rack/first, device: gpu-0, adminAccess: false}
      - {request: spare/one, driver: gpu.example.com, pool: second, device: gpu-1}
      config: [{source: FromClaim, requests: [main], opaque: {driver: gpu.example.com, parameters: {mode: shared}}}]
    nodeSelector:
      nodeSelectorTerms:
      - matchExpressions: [{key: rack, operator: In, values: [first]}]
        matchFields: [{key: metadata.name, operator: In, values: [first]}]
  reservedFor: [{apiGroup: example.com, resource: jobs, name: training, uid: "1234"}]
  devices:
  - driver: gpu.example.com
    pool: rack/first
    device: gpu-0
    data: {temperature: 40}
    networkData: {interfaceName: net1, ips: [198.51.100.7/24], hardwareAddress: "00:00:5e:00:53:01"}
    conditions:
    - {type: Ready, status: "True", reason: Set, message: ready, observedGeneration: 1, lastTransitionTime: "2025-01-01T00:00:00Z"}
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: shares}
spec:
  devices:
    requests:
    - name: main
      exactly:
        deviceClassName: gpu.example.com
        tolerations: [{key: hot, operator: Equal, value: very, effect: NoExecute, tolerationSeconds: 30}]
        capacity: {requests: {memory: 1Gi}}
        derivedAttributes: [{name: derived/numa, expression: "1"}]
    - name: spare
      firstAvailable:
      - name: one
        deviceClassName: small
        tolerations: [{operator: Exists}]
        capacity: {requests: {memory: 1Gi}}
        derivedAttributes: [{name: derived/numa, expression: "1"}]
    constraints: [{distinctAttribute: gpu.example.com/numa}]
status:
  allocation:
    allocationTimestamp: "2025-01-01T00:00:00Z"
    devices:
      results:
      - request: main
        driver: gpu.example.com
        pool: first
        device: gpu-0
        shareID: 6ba7b810-9dad-11d1-80b4-00c04fd430c8
        consumedCapacity: {memory: 1Gi}
        tolerations: [{key: hot, operator: Exists}]
        bindingConditions: [Attached]
        bindingFailureConditions: [Lost]
        skipNodeOperations: ["*"]
  devices: [{driver: gpu.example.com, pool: first, device: gpu-0, shareID: 6ba7b810-9dad-11d1-80b4-00c04fd430c8}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: gpus}
spec:
  metadata: {labels: {app: web}, annotations: {example.com/note: text}}
  spec:
    devices:
      requests:
      - name: main
        exactly: {deviceClassName: large, allocationMode: ExactCount, count: 2, adminAccess: false, selectors: [{cel: {expression: "true"}}]}
      - name: spare
        firstAvailable: [{name: one, deviceClassName: small, allocationMode: ExactCount, count: 1, selectors: [{cel: {expression: "true"}}]}]
      constraints: [{requests: [main], matchAttribute: gpu.example.com/numa}]
      config: [{requests: [spare], opaque: {driver: gpu.example.com, parameters: {mode: shared}}}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: shares}
spec:
  spec:
    devices:
      requests:
      - name: main
        exactly:
          deviceClassName: gpu.example.com
          tolerations: [{key: hot, operator: Equal, value: very, effect: NoExecute, tolerationSeconds: 30}]
          capacity: {requests: {memory: 1Gi}}
          derivedAttributes: [{name: derived/numa, expression: "1"}]
      - name: spare
        firstAvailable:
        - name: one
          deviceClassName: small
          tolerations: [{operator: Exists}]
          capacity: {requests: {memory: 1Gi}}
          derivedAttributes: [{name: derived/numa, expression: "1"}]
      constraints: [{distinctAttribute: gpu.example.com/numa}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: api-diff}
spec:
  driver: gpu.example.com
  pool: {name: rack/first, generation: 1, resourceSliceCount: 1}
  nodeName: first
  devices:
  - name: gpu-0
    attributes: {cores: {int: 8}, fast: {bool: true}, example.com/model: {string: large}, firmware: {version: 1.2.3-rc.1}}
    capacity: {memory: {value: 16Gi}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: api-diff-selected}
spec:
  driver: gpu.example.com
  pool: {name: second, generation: 0, resourceSliceCount: 2}
  nodeSelector:
    nodeSelectorTerms:
    - matchExpressions: [{key: rack, operator: In, values: [second]}]
      matchFields: [{key: metadata.name, operator: In, values: [second]}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: api-diff-everywhere}
spec: {driver: nic.example.com, pool: {name: fabric, generation: 1, resourceSliceCount: 1}, allNodes: true}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: api-diff-partitions}
spec:
  driver: gpu.example.com
  pool: {name: parts, generation: 1, resourceSliceCount: 2}
  perDeviceNodeSelection: true
  partitionTypeAttribute: gpu.example.com/profile
  skipNodeOperations: ["*"]
  devices:
  - name: half
    nodeName: first
    attributes: {cores: {int: 8, ints: [1], bools: [true], strings: [a], versions: [1.0.0]}}
    consumesCounters: [{counterSet: gpu-0, counters: {memory: {value: 8Gi}}, compatibilityGroups: [halves]}]
    taints: [{key: hot, value: very, effect: NoSchedule, timeAdded: "2025-01-01T00:00:00Z"}]
    bindsToNode: true
    bindingConditions: [Attached]
    bindingFailureConditions: [Lost]
    nodeAllocatableResources:
      memory:
        mapping: {capacityKey: memory, capacityMultiplier: "1", deviceMultiplier: "1"}
        overhead: {perPod: 1Mi, perContainer: 1Mi}
  - name: shared
    allNodes: true
    allowMultipleAllocations: true
    capacity:
      memory: {value: 16Gi, requestPolicy: {default: 2Gi, validRange: {min: 1Gi, max: 8Gi, step: 1Gi}}}
      lanes: {value: "8", requestPolicy: {default: "2", validValues: ["2", "4"]}}
  - {name: near, nodeSelector: {nodeSelectorTerms: [{matchExpressions: [{key: rack, operator: Exists}]}]}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: api-diff-counters}
spec:
  driver: gpu.example.com
  pool: {name: parts, generation: 1, resourceSliceCount: 2}
  allNodes: true
  sharedCounters: [{name: gpu-0, counters: {memory: {value: 16Gi}}}]
---
apiVersion: resource.k8s.io/v1
kind: DeviceTaintRule
metadata: {name: api-diff}
spec:
  deviceSelector: {driver: gpu.example.com, pool: first, device: gpu-0}
  taint: {key: hot, value: very, effect: NoExecute, timeAdded: "2025-01-01T00:00:00Z"}
status:
  conditions:
  - {type: EvictionInProgress, status: "True", reason: Pods, message: one pod, observedGeneration: 1, lastTransitionTime: "2025-01-01T00:00:00Z"}
