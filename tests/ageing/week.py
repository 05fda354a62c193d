"""One week of a busy cluster. All names are new, and the week ends without its objects."""

from __future__ import annotations

from tests.api_diff.servers import MERGE_PATCH

_SELECTOR = {"matchLabels": {"app": "a"}}
_CLAIM = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}
_DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"


def _template(version="1", **more):
    containers = [{"name": "main", "image": "host", "command": ["sleep", "infinity"]}]
    spec = {"containers": containers, "terminationGracePeriodSeconds": 1, **more}
    return {"metadata": {"labels": {"app": "a", "version": version}}, "spec": spec}


def _objects(name):
    workload, job = {"selector": _SELECTOR, "template": _template()}, {"template": _template(restartPolicy="Never")}
    backend = {"service": {"name": name, "port": {"number": 80}}}
    target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": name}
    return {
        "/apis/apps/v1/deployments": workload,
        "/apis/apps/v1/daemonsets": workload,
        "/apis/apps/v1/statefulsets": workload
        | {"volumeClaimTemplates": [{"metadata": {"name": "d"}, "spec": _CLAIM}]},
        "/apis/batch/v1/jobs": job,
        "/apis/batch/v1/cronjobs": {"schedule": "* * * * *", "jobTemplate": {"spec": job}},
        "/apis/policy/v1/poddisruptionbudgets": {"selector": _SELECTOR, "minAvailable": 1},
        "/apis/autoscaling/v2/horizontalpodautoscalers": {"scaleTargetRef": target, "maxReplicas": 2},
        "/apis/networking.k8s.io/v1/ingresses": {"defaultBackend": backend},
        "/api/v1/services": {"selector": {"app": "a"}, "ports": [{"port": 80}], "type": "LoadBalancer"},
        "/api/v1/pods": _template(nodeSelector={name: "absent"})["spec"],
        "/api/v1/resourcequotas": {"hard": {"pods": "50"}},
    }


class Week:
    """``skip`` lets a number of seconds pass."""

    def __init__(self, http, name, skip):
        self._http, self._name, self._skip = http, name, skip

    def _in_namespace(self, path):
        group, _, resource = path.rpartition("/")
        return f"{group}/namespaces/{self._name}/{resource}"

    async def _send(self, method, path, body=None):
        headers = {"User-Agent": self._name} | ({"Content-Type": MERGE_PATCH} if method == "PATCH" else {})
        async with self._http.request(method, path, json=body, headers=headers) as answer:
            assert answer.ok or (method, answer.status) == ("GET", 404), f"{method} {path}: {await answer.text()}"
            return await answer.json() if answer.ok else None

    async def _create(self, path, **parts):
        await self._send("POST", path, {"metadata": {"name": self._name, "labels": {self._name: "x"}}} | parts)

    async def _wait(self, path, holds=bool):
        for _ in range(600):
            if holds(found := await self._send("GET", path)):
                return
            await self._skip(0.2)
        raise AssertionError(f"{path} stays {found}")

    async def live(self):
        name, group = self._name, f"{self._name}.example.com"
        await self._create("/api/v1/namespaces")
        await self._create("/api/v1/nodes")
        await self._wait(self._in_namespace("/api/v1/serviceaccounts") + "/default")
        for path, spec in _objects(name).items():
            await self._create(self._in_namespace(path), spec=spec)
        await self._use_custom_kind(group)
        deployment = f"{self._in_namespace('/apis/apps/v1/deployments')}/{name}"
        await self._send("PATCH", deployment, {"spec": {"template": _template("2")}})
        for path in (deployment, deployment.replace("deployments", "statefulsets")):
            await self._wait(path, lambda one: one["status"].get("readyReplicas") == one["status"].get("replicas") == 1)
        await self._skip(60)
        await self._wait(self._in_namespace("/apis/batch/v1/jobs"), lambda jobs: len(jobs["items"]) > 1)
        for path in (f"{_DEFINITIONS}/things.{group}", f"/api/v1/nodes/{name}", f"/api/v1/namespaces/{name}"):
            await self._send("DELETE", path)
            await self._wait(path, lambda one: one is None)
        await self._wait("/api/v1/persistentvolumes", lambda volumes: not volumes["items"])
        for _ in range(7):
            await self._skip(86_400)

    async def _use_custom_kind(self, group):
        version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": {"type": "object"}}}
        spec = {"group": group, "scope": "Namespaced", "names": {"plural": "things", "kind": "Thing"}}
        await self._create(_DEFINITIONS, metadata={"name": f"things.{group}"}, spec=spec | {"versions": [version]})
        await self._wait(things := self._in_namespace(f"/apis/{group}/v1/things"))
        await self._create(things, apiVersion=f"{group}/v1", kind="Thing")
        async with self._http.get(f"{things}?watch=true") as watch:
            assert b"ADDED" in await watch.content.readline()
