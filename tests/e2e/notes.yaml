# An application in the namespace `default` with most kinds of objects. The database keeps each POST on its volume.
apiVersion: v1
kind: ConfigMap
metadata: {name: notes}
data:
  server.py: |
    import http.server, os, pathlib
    NOTES = pathlib.Path(os.environ["QD_VOLUMES"], "data", "notes")

    class Notes(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(NOTES.read_bytes() if NOTES.exists() else b"")

        def do_POST(self):
            NOTES.write_bytes(self.rfile.read(int(self.headers["Content-Length"])))
            self.do_GET()

        def log_message(self, *_):
            pass

    http.server.ThreadingHTTPServer.request_queue_size = 64
    http.server.ThreadingHTTPServer((os.environ["POD_IP"], 8080), Notes).serve_forever()
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      volumes: [{name: code, configMap: {name: notes}}]
      containers:
        - name: main
          image: host
          command: [sh, -c, 'exec python3 -IS "$QD_VOLUMES/code/server.py"']
          readinessProbe: {httpGet: {path: /, port: 8080}, periodSeconds: 1}
          volumeMounts: [{name: code, mountPath: /code}, {name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {storageClassName: gp3, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {clusterIP: None, selector: {app: db}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: notes}
spec:
  ingressClassName: nginx
  rules:
    - host: notes.example
      http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: db, port: {number: 80}}}}]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: db}
spec: {minAvailable: 1, selector: {matchLabels: {app: db}}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: logs}
spec:
  selector: {matchLabels: {app: logs}}
  template:
    metadata: {labels: {app: logs}}
    spec: {containers: [{name: main, image: host, command: [sleep, infinity]}]}
---
apiVersion: batch/v1
kind: Job
metadata: {name: migrate}
spec:
  template:
    spec: {restartPolicy: Never, containers: [{name: main, image: host, command: ["true"]}]}
