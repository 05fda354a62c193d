# A PostgreSQL server whose data is in a persistent volume. It runs the machine's own PostgreSQL, so it needs no image:
#   apt install postgresql
#   kubectl exec db-0 -- psql -c 'select version()'
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: db
spec:
  replicas: 1
  selector:
    matchLabels:
      app: db
  template:
    metadata:
      labels:
        app: db
    spec:
      terminationGracePeriodSeconds: 10
      containers:
        - name: postgres
          image: host
          command: ["sh", "-ec"]
          args:
            - |
              for programs in /usr/lib/postgresql/*/bin; do PATH=$programs:$PATH; done
              as_user=
              if [ "$(id -u)" = 0 ]; then  # PostgreSQL refuses to run as root
                chown 65534:65534 /data
                as_user="setpriv --reuid 65534 --regid 65534 --clear-groups"
              fi
              cd /data
              [ -e "$PGDATA/PG_VERSION" ] || $as_user initdb --username postgres --auth trust
              rm -f "$PGDATA/postmaster.pid"  # a backup of a running server contains this file
              exec $as_user postgres -k "$PGHOST" -c listen_addresses=
          env:
            - {name: PGDATA, value: /data/postgres}
            - {name: PGHOST, value: /tmp}  # only this pod can reach the socket
            - {name: PGUSER, value: postgres}
          readinessProbe:
            exec:
              command: [pg_isready]
            periodSeconds: 2
            timeoutSeconds: 10
          volumeMounts:
            - name: data
              mountPath: /data
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 1Gi
