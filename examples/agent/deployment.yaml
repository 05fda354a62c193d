# Two pods for the example agent. Its taint keeps away all pods that do not tolerate it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: on-example-agent
spec:
  replicas: 2
  selector:
    matchLabels: {app: on-example-agent}
  template:
    metadata:
      labels: {app: on-example-agent}
    spec:
      nodeSelector: {example.com/agent: "true"}
      tolerations:
        - {key: example.com/agent, operator: Exists}
      containers:
        - {name: main, image: host, command: [sleep, infinity]}
