apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: api-diff-sandbox}
handler: sandbox
overhead: {podFixed: {cpu: 250m, memory: 64Mi}}
scheduling:
  nodeSelector: {runtime: sandbox, beta.kubernetes.io/os: linux}
  tolerations:
  - {key: sandbox, operator: Equal, value: only, effect: NoExecute, tolerationSeconds: 30}
  - {key: spot, operator: Exists, effect: NoSchedule}
