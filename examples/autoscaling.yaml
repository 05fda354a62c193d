# A service that grows with its load, and shrinks again. The Job sends requests for one minute.
# Watch it with `kubectl get hpa busy --watch`; docs/operating/autoscaling.md explains the settings.
apiVersion: v1
kind: Service
metadata:
  name: busy
spec:
  selector: {app: busy}
  ports:
    - {name: http, port: 8080, targetPort: http}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: busy
spec:  # without `replicas`, so that applying this file again does not undo the autoscaler's work
  selector:
    matchLabels: {app: busy}
  template:
    metadata:
      labels: {app: busy}
    spec:
      containers:
        - name: busy
          image: host  # run this command of the host, as a process
          command: ["python3", "-ISc"]
          args:
            - |
              import http.server, os, time

              class Handler(http.server.BaseHTTPRequestHandler):
                  def do_GET(self):
                      end = time.thread_time() + 0.02  # each request costs 20 ms of CPU time
                      while time.thread_time() < end:
                          pass
                      self.send_response(204)
                      self.end_headers()

              http.server.ThreadingHTTPServer((os.environ["POD_IP"], 8080), Handler).serve_forever()
          ports:
            - {name: http, containerPort: 8080}
          readinessProbe:
            tcpSocket: {port: http}
            periodSeconds: 1
          lifecycle:
            preStop:
              sleep: {seconds: 2}  # serve on while the proxies learn that this pod is leaving
          resources:
            requests: {cpu: 100m, memory: 32Mi}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: busy
  annotations:
    quarterdeck.dev/sync-period: 5s  # the default is 15s
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: busy}
  minReplicas: 1
  maxReplicas: 6
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: 70}  # percent of the pods' requests
  behavior:
    scaleDown:
      stabilizationWindowSeconds: 30  # the default is 300
---
apiVersion: batch/v1
kind: Job
metadata:
  name: busy-load
spec:
  ttlSecondsAfterFinished: 300
  template:
    spec:
      restartPolicy: Never
      containers:
        - name: load
          image: host
          command: ["python3", "-ISc"]
          args:
            - |
              import collections, http.client, os, time

              def request():
                  connection = http.client.HTTPConnection(os.environ["BUSY_SERVICE_HOST"], 8080, timeout=5)
                  try:
                      connection.request("GET", "/")
                      connection.getresponse()
                      return "answered"
                  except OSError as error:
                      return type(error).__name__
                  finally:
                      connection.close()

              while request() != "answered":  # wait for the first pod
                  time.sleep(0.5)
              outcomes, start = collections.Counter(), time.monotonic()
              while (passed := time.monotonic() - start) < 60:  # 12 requests a second need about 4 pods
                  time.sleep(max(0, outcomes.total() / 12 - passed))
                  outcomes[request()] += 1
              print(dict(outcomes))
