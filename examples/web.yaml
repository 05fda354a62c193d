# A web service of six pods. `image: host` means: run this command of the host, as a process.
# On machines, first allow that: qd apply -f examples/privileged/default.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
  labels:
    app: web
spec:
  replicas: 6
  selector:
    matchLabels:
      app: web
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 2
      maxUnavailable: 0
  template:
    metadata:
      labels:
        app: web
    spec:
      terminationGracePeriodSeconds: 5
      containers:
        - name: web
          image: host
          command: ["python3", "-ISc"]
          args:
            - |
              import asyncio, os, signal

              NAME, IP, PORT = os.environ["POD_NAME"], os.environ["POD_IP"], 8080

              async def serve(reader, writer):
                  try:
                      while head := await reader.read(1):  # one turn per request of a kept-alive connection
                          busy.add(writer)
                          head += await reader.readuntil(b"\r\n\r\n")
                          body = f"hello from {NAME} at {IP}\n".encode()
                          close = b"connection: close" in head.lower() or stop.is_set()
                          writer.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: %d\r\n"
                                       b"Connection: %s\r\n\r\n%s" % (len(body), b"close" if close else b"keep-alive", body))
                          await writer.drain()
                          busy.discard(writer)
                          if close:
                              return
                  except (asyncio.IncompleteReadError, ConnectionError):
                      pass  # the client went away
                  finally:
                      busy.discard(writer)
                      writer.close()

              async def main():
                  loop = asyncio.get_running_loop()
                  loop.add_signal_handler(signal.SIGTERM, stop.set)
                  server = await asyncio.start_server(serve, IP, PORT)
                  print(f"{NAME} serves on {IP}:{PORT}", flush=True)
                  await stop.wait()
                  await asyncio.sleep(1)  # serve on while the proxies learn that this pod is leaving
                  server.close()
                  while busy:  # finish the requests that have begun
                      await asyncio.sleep(0.05)

              stop, busy = asyncio.Event(), set()
              asyncio.run(main())
          ports:
            - name: http
              containerPort: 8080
          readinessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 1
          livenessProbe:
            tcpSocket:
              port: http
            periodSeconds: 5
          resources:
            requests:
              cpu: 50m
              memory: 32Mi
---
apiVersion: v1
kind: Service
metadata:
  name: web
spec:
  selector:
    app: web
  ports:
    - name: http
      port: 8080
      targetPort: http
