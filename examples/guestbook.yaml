# A guestbook: pages are served by any frontend, messages are written to one redis and read from its followers.
#   kubectl port-forward service/frontend 8080:80     then open http://127.0.0.1:8080
# Messages live in memory, and go with the pod of redis-leader; redis.yaml keeps them on disk.
apiVersion: v1
kind: Service
metadata:
  name: redis-leader
spec:
  selector:
    app: redis
    role: leader
  ports:
    - port: 6379
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: redis-leader
spec:
  selector:
    matchLabels:
      app: redis
      role: leader
  template:
    metadata:
      labels:
        app: redis
        role: leader
    spec:
      containers:
        - name: redis
          image: redis:7
          ports:
            - containerPort: 6379
          readinessProbe:
            tcpSocket:
              port: 6379
            periodSeconds: 2
          resources:
            requests:
              cpu: 50m
              memory: 64Mi
---
apiVersion: v1
kind: Service
metadata:
  name: redis-follower
spec:
  selector:
    app: redis
    role: follower
  ports:
    - port: 6379
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: redis-follower
spec:
  replicas: 2
  selector:
    matchLabels:
      app: redis
      role: follower
  template:
    metadata:
      labels:
        app: redis
        role: follower
    spec:
      containers:
        - name: redis
          image: redis:7
          args: ["--replicaof", "redis-leader", "6379", "--repl-timeout", "15"]
          ports:
            - containerPort: 6379
          readinessProbe:
            tcpSocket:
              port: 6379
            periodSeconds: 2
          resources:
            requests:
              cpu: 50m
              memory: 64Mi
---
apiVersion: v1
kind: Service
metadata:
  name: frontend
spec:
  selector:
    app: guestbook
  ports:
    - port: 80
      targetPort: http
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: frontend
spec:
  replicas: 2
  selector:
    matchLabels:
      app: guestbook
  template:
    metadata:
      labels:
        app: guestbook
    spec:
      containers:
        - name: guestbook
          image: python:3.15-slim
          command: ["python3", "/app/guestbook.py"]
          ports:
            - name: http
              containerPort: 8080
          readinessProbe:
            httpGet:
              path: /healthy
              port: http
            periodSeconds: 2
          resources:
            requests:
              cpu: 50m
              memory: 64Mi
          volumeMounts:
            - name: app
              mountPath: /app
      volumes:
        - name: app
          configMap:
            name: guestbook
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: guestbook
data:
  guestbook.py: |
    import html
    import signal
    import socket
    import sys
    from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
    from urllib.parse import parse_qs

    FORM = """<!doctype html><meta charset="utf-8"><title>Guestbook</title><h1>Guestbook</h1>
    <form method="post"><input name="message" maxlength="500" required autofocus> <button>Sign</button></form>
    """


    def redis(host, *words):
        """Send one command; return what its answer is: a line, or the items of a list."""
        with socket.create_connection((host, 6379), timeout=5) as connection, connection.makefile("rwb") as stream:
            stream.write(b"*%d\r\n" % len(words))
            for word in words:
                stream.write(b"$%d\r\n%s\r\n" % (len(word.encode()), word.encode()))
            stream.flush()
            kind, said = stream.read(1), stream.readline().decode().strip()
            if kind not in b":+*" or not kind:
                raise OSError(f"redis at {host}: {said or 'no answer'}")
            if kind != b"*":
                return said
            items = []
            for _ in range(int(said)):
                size = int(stream.readline()[1:])
                items.append(stream.read(size + 2)[:-2].decode())
            return items


    class Guestbook(BaseHTTPRequestHandler):
        timeout = 10

        def do_GET(self):
            if self.path == "/healthy":
                return self.answer(200, "yes")
            try:
                messages = redis("redis-follower", "LRANGE", "messages", "0", "99")
            except OSError as error:
                return self.answer(503, f"Nobody can read the guestbook now: {html.escape(str(error))}")
            self.answer(200, FORM + "\n".join(f"<p>{html.escape(message)}</p>" for message in messages))

        def do_POST(self):
            size = int(self.headers.get("Content-Length", 0))
            if not 0 <= size <= 8000:
                return self.answer(413, "That is too long.")
            sent = parse_qs(self.rfile.read(size).decode(errors="replace"))
            message = sent.get("message", [""])[0].strip()[:500]
            if not message:
                return self.answer(400, "There is no message.")
            try:
                redis("redis-leader", "LPUSH", "messages", message)
            except OSError as error:
                return self.answer(503, f"Nobody can sign the guestbook now: {html.escape(str(error))}")
            self.answer(303, "", Location="/")

        def answer(self, code, page, **headers):
            body = page.encode()
            self.send_response(code)
            self.send_header("Content-Type", "text/html; charset=utf-8")
            self.send_header("Content-Length", str(len(body)))
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)


    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    ThreadingHTTPServer(("", 8080), Guestbook).serve_forever()
