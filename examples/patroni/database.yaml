# PostgreSQL under Patroni, with synchronous replication. Clients connect to the Service `db`, which leads to the primary.
# docs/tutorials/survive-a-pulled-plug.md explains it. It runs the machines' own programs, so it needs no image:
#   apt install patroni postgresql
#   kubectl create secret generic db --from-literal password=$(openssl rand -hex 16)
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: db
spec:
  replicas: 3
  serviceName: db-config
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: db}
  template:
    metadata:
      labels: {app: db, cluster-name: db}
    spec:
      serviceAccountName: db
      affinity:
        podAntiAffinity:  # one member on each machine
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: db}
      containers:
        - name: patroni
          image: host
          command: ["sh", "-ec"]
          args:
            - |
              for programs in /usr/lib/postgresql/*/bin; do PATH=$programs:$PATH; done
              export PATRONI_POSTGRESQL_CONNECT_ADDRESS=$POD_IP:5432 PATRONI_RESTAPI_CONNECT_ADDRESS=$POD_IP:8008
              chown postgres: /data
              cd /data
              exec setpriv --reuid postgres --regid postgres --clear-groups patroni /config/patroni.yaml
          env:
            - {name: PATRONI_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: PATRONI_KUBERNETES_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: PATRONI_KUBERNETES_POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: PATRONI_SUPERUSER_PASSWORD, valueFrom: {secretKeyRef: {name: db, key: password}}}
            - {name: PATRONI_REPLICATION_PASSWORD, valueFrom: {secretKeyRef: {name: db, key: password}}}
            - {name: PATRONI_RESTAPI_USERNAME, value: patroni}
            - {name: PATRONI_RESTAPI_PASSWORD, valueFrom: {secretKeyRef: {name: db, key: password}}}
            - {name: PATRONICTL_CONFIG_FILE, value: /config/patroni.yaml}
            - {name: HOME, value: /data}
          readinessProbe:
            httpGet: {path: /readiness, port: 8008}
            periodSeconds: 2
            timeoutSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /config}
      volumes:
        - name: config
          configMap: {name: db}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 1Gi}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: db
data:
  patroni.yaml: |
    scope: db
    kubernetes:
      use_endpoints: true  # one write takes the leader's lock and points the Service at the new primary
      labels: {app: db}
      ports: [{name: postgresql, port: 5432}]
    restapi:
      listen: 0.0.0.0:8008
    bootstrap:
      initdb: [data-checksums, {encoding: UTF8}, {locale: C}]
      dcs:  # to change these later, use `patronictl edit-config`
        synchronous_mode: true  # a commit waits for one standby, and only that standby may become the primary
        ttl: 20
        loop_wait: 2
        retry_timeout: 9
        postgresql:
          use_pg_rewind: true  # the old primary discards the commits that it never acknowledged
          parameters:
            wal_sender_timeout: 10s  # commits wait this long for a standby whose machine is dead
            wal_receiver_timeout: 10s
    postgresql:
      listen: 0.0.0.0:5432
      data_dir: /data/postgres
      pgpass: /tmp/pgpass
      parameters: {unix_socket_directories: /tmp}
      authentication:
        superuser: {username: postgres}
        replication: {username: standby}
      pg_hba:
        - local all all peer
        - host all all all scram-sha-256
        - host replication standby all scram-sha-256
    watchdog:
      mode: "off"
---
# This Service has no selector, because Patroni writes its Endpoints.
apiVersion: v1
kind: Service
metadata:
  name: db
spec:
  ports:
    - {name: postgresql, port: 5432}
---
# Patroni keeps its settings in the Endpoints of this name.
apiVersion: v1
kind: Service
metadata:
  name: db-config
spec:
  clusterIP: None
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: db
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: db}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: db
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: db
rules:
  - apiGroups: [""]
    resources: [endpoints]
    verbs: [get, list, watch, create, patch, update, delete]
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch, patch]
  - apiGroups: [""]
    resources: [services]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: db
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: db}
subjects:
  - {kind: ServiceAccount, name: db}
