# A web application that stores orders in the database of database.yaml. POST /orders adds one, and GET /orders lists all.
# It keeps its connections and uses libpq's defaults: no timeouts, no short keep-alives, and no list of hosts.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders
spec:
  replicas: 3
  selector:
    matchLabels: {app: orders}
  template:
    metadata:
      labels: {app: orders}
    spec:
      terminationGracePeriodSeconds: 5
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: orders}
      containers:
        - name: web
          image: host
          command: ["/usr/bin/python3", "-uc"]  # the package patroni brings psycopg2 for this Python
          args:
            - |
              import http.server, signal, sys, uuid
              import psycopg2

              idle = []

              def query(statement, *values):
                  try:
                      connection = idle.pop()
                  except IndexError:
                      connection = psycopg2.connect("")
                  with connection, connection.cursor() as cursor:  # commits at the end
                      cursor.execute("create table if not exists orders (id text primary key)")
                      cursor.execute(statement, values)
                      rows = cursor.fetchall()
                  idle.append(connection)  # a connection that has failed is not kept
                  return "".join(f"{row[0]}\n" for row in rows)

              class Orders(http.server.BaseHTTPRequestHandler):
                  def do_GET(self):
                      self.answer("select id from orders")

                  def do_POST(self):
                      self.answer("insert into orders values (%s) returning id", str(uuid.uuid4()))

                  def answer(self, *statement):
                      try:
                          status, text = 200, query(*statement)
                      except psycopg2.Error as error:
                          status, text = 503, f"{error}\n"
                          self.log_error("%s", error)
                      self.send_response(status)
                      self.send_header("Content-Type", "text/plain")
                      self.send_header("Content-Length", len(text.encode()))
                      self.end_headers()
                      self.wfile.write(text.encode())

              signal.signal(signal.SIGTERM, lambda *_: sys.exit())
              http.server.ThreadingHTTPServer(("", 8080), Orders).serve_forever()
          env:
            - {name: PGHOST, value: db}
            - {name: PGUSER, value: postgres}
            - {name: PGPASSWORD, valueFrom: {secretKeyRef: {name: db, key: password}}}
          readinessProbe:
            tcpSocket: {port: 8080}
            periodSeconds: 2
---
apiVersion: v1
kind: Service
metadata:
  name: orders
spec:
  selector: {app: orders}
  ports:
    - {name: http, port: 8080}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: orders
spec:
  rules:
    - http:
        paths:
          - path: /orders
            pathType: Exact
            backend:
              service: {name: orders, port: {name: http}}
