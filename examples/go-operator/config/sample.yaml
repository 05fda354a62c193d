apiVersion: example.quarterdeck.io/v1
kind: Notebook
metadata:
  name: diary
  namespace: default
spec:
  workers: 1
  greeting: ahoy
