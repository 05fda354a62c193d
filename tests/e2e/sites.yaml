# A tiny operator: it keeps the pods and the Service of each Site.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: sites.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Site, plural: sites}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: sites}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: default, namespace: operators}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: sites, namespace: operators}
spec:
  selector: {matchLabels: {app: sites}}
  template:
    metadata: {labels: {app: sites}}
    spec:
      containers:
        - name: main
          image: host
          command:
            - python3
            - -c
            - |
              import http.client, json, os, ssl, time
              ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount/"
              api = http.client.HTTPSConnection(
                  os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"],
                  context=ssl.create_default_context(cafile=ACCOUNT + "ca.crt"))
              def ask(method, path, body=None):
                  headers = {"Authorization": "Bearer " + open(ACCOUNT + "token").read(), "Content-Type": "application/json"}
                  api.request(method, path, body and json.dumps(body), headers)
                  return json.load(api.getresponse())
              serve = ["sh", "-c", "sleep 3; exec python3 -m http.server -b $POD_IP 8080"]
              probe = {"tcpSocket": {"port": 8080}, "periodSeconds": 1}
              while True:
                  for site in ask("GET", "/apis/example.com/v1/sites")["items"]:
                      name, uid = site["metadata"]["name"], site["metadata"]["uid"]
                      owner = {"apiVersion": "example.com/v1", "kind": "Site", "name": name, "uid": uid}
                      meta = {"name": name, "labels": {"site": name}, "ownerReferences": [owner]}
                      pod = {"containers": [{"name": "main", "image": "host", "command": serve, "readinessProbe": probe}]}
                      service = {"selector": {"site": name}, "ports": [{"port": 8080}]}
                      for resource, spec in (("pods", pod), ("services", service)):
                          ask("POST", "/api/v1/namespaces/default/" + resource, {"metadata": meta, "spec": spec})
                  time.sleep(1)
