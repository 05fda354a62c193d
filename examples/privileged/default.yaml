# Allows all pods in the namespace `default`, such as the examples with `image: host`. Machines need this, and so does a
# local cluster that you have shared. Whoever may create pods in `default` then controls the nodes and the cluster.
apiVersion: v1
kind: Namespace
metadata:
  name: default
  labels:
    pod-security.kubernetes.io/enforce: privileged
