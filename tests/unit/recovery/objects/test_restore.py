"""A restored namespace is the same application, although the controllers run during the restore."""

import itertools

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code
from controlplane.client import ApiError, GrpcClient, UnavailableError
from controlplane.recovery.objects.plan import plan_namespace
from controlplane.recovery.objects.writer import PlanWriter
from controlplane.recovery.resources import contents_of
from tests.unit.recovery.objects.support import CONTAINERS, owner_uids

ONCE = f"template: {{spec: {{restartPolicy: Never, {CONTAINERS}}}}}"
TEMPLATE = f"template: {{metadata: {{labels: {{a: b}}}}, spec: {{{CONTAINERS}}}}}"
WORKLOAD = f"spec: {{selector: {{matchLabels: {{a: b}}}}, {TEMPLATE}}}"


def add_finished_job(app, result="Complete", owner=None):
    pods = app.cluster.pods(namespace=app.namespace)
    (pods.succeed if result == "Complete" else pods.fail)()
    app.add("Job", "seed", f"spec: {{backoffLimit: 0, {ONCE}}}", owner=owner)
    app.wait(lambda: result in [one["type"] for one in app.status("Job", "seed").get("conditions", ())])
    return app.status("Job", "seed")


def before_create(monkeypatch, hook):
    create = GrpcClient.create

    async def hooked(client, obj, **options):
        hook(obj.metadata.name)
        return await create(client, obj, **options)

    monkeypatch.setattr(GrpcClient, "create", hooked)


@pytest.mark.parametrize("result", ["Complete", "Failed"])
def test_a_finished_job_keeps_its_result_and_starts_no_pod(app, result):
    before = add_finished_job(app, result)
    app.add("Pod", "once", f"spec: {{restartPolicy: Never, {CONTAINERS}}}")
    app.wait(lambda: app.status("Pod", "once")["phase"] in ("Succeeded", "Failed"))
    app.save_and_lose()
    assert "finished pods must not run again" in app.restore()
    assert app.status("Job", "seed") == before
    assert not app.get("Job", "seed")["spec"]["suspend"]
    app.restore("--object", "pod/once", code=1)
    assert app.all("Pod") == []


def test_an_indexed_job_runs_only_its_unfinished_indexes(app):
    index = "batch.kubernetes.io/job-completion-index"
    app.cluster.pods(namespace=app.namespace).run()
    app.cluster.pods(f"{index}=0", namespace=app.namespace).succeed()
    app.add("Job", "parts", f"spec: {{completionMode: Indexed, completions: 2, parallelism: 2, {ONCE}}}")
    app.wait(lambda: app.status("Job", "parts").get("completedIndexes") == "0")
    app.save_and_lose()
    app.restore()
    app.wait(lambda: app.status("Job", "parts").get("active"))
    assert [pod["metadata"]["labels"][index] for pod in app.all("Pod")] == ["1"]


def test_a_cron_job_keeps_its_history_and_repeats_no_earlier_start(app):
    since = {"quarterdeck.dev/schedule-since": "2020-01-01T00:00:00Z UTC @yearly"}
    spec = f"spec: {{schedule: '@yearly', suspend: true, jobTemplate: {{spec: {{{ONCE}}}}}}}"
    add_finished_job(app, owner=app.add("CronJob", "yearly", spec, annotations=since))
    app.patch("CronJob", "yearly", "status: {lastScheduleTime: '2021-01-01T00:00:00Z'}", "status")
    app.save_and_lose()
    app.restore()
    app.wait(lambda: app.get("CronJob", "yearly")["metadata"].get("annotations"))
    meta = app.get("CronJob", "yearly")["metadata"]
    assert list(meta["annotations"].values()) == [f"{meta['creationTimestamp']} UTC @yearly"]
    assert app.status("CronJob", "yearly")["lastScheduleTime"] == "2021-01-01T00:00:00Z"
    assert [owner_uids(job) for job in app.all("Job")] == [[meta["uid"]]]


@pytest.mark.parametrize("words", [(), ("--object", "db/a")])
def test_an_operator_finds_the_password_before_its_custom_resource(app, monkeypatch, words):
    app.define_db()
    top = app.add("Db", "a", "spec: {size: 1}", owner=app.add("ClusterRole", app.namespace))
    app.add("Secret", "login", "data: {password: eA==}", owner=app.add("Db", "b", owner=top))
    app.patch("Db", "a", "spec: {size: 2}")
    app.patch("Db", "a", "status: {initialized: true, observedGeneration: 2}", "status")
    app.save_and_lose()
    app.delete("CustomResourceDefinition", f"dbs.{app.group}")
    created = []
    before_create(monkeypatch, created.append)
    app.restore(*words)
    assert list(dict.fromkeys(created))[-3:] == ["login", "b", "a"]
    chain = [app.get(*one) for one in (("Secret", "login"), ("Db", "b"), ("Db", "a"), ("ClusterRole", app.namespace))]
    assert [owner_uids(one) for one in chain[:-1]] == [[one["metadata"]["uid"]] for one in chain[1:]]
    assert app.status("Db", "a") == {"initialized": True, "observedGeneration": 1}
    assert "nothing to change" in app.restore(*words)


def test_a_status_that_is_not_a_mapping_is_restored(app):
    app.define_db()
    app.add("Db", "db")
    app.patch("Db", "db", "status: false", "status")
    app.save_and_lose()
    app.restore()
    assert app.status("Db", "db") is False


def test_a_status_without_a_subresource_is_restored_and_reset(app):
    app.define_db(subresources="")
    app.add("Db", "db", "status: {step: 1}")
    app.save_and_lose()
    app.restore()
    app.patch("Db", "db", "status: {step: 2}")
    app.restore()
    assert app.status("Db", "db") == {"step": 1}


def test_a_custom_resource_is_held_back_if_its_secret_is_refused(app, monkeypatch):
    def refuse(name):
        if name == "login":
            raise ApiError(Code.PERMISSION_DENIED, "denied by a policy")

    app.define_db()
    app.add("Secret", "login", owner=app.add("Db", "db"))
    app.add("ConfigMap", "other")
    app.save_and_lose()
    before_create(monkeypatch, refuse)
    assert "denied by a policy" in app.restore(code=1)
    assert app.get("Db", "db") is None
    assert app.get("ConfigMap", "other")


def test_an_object_waits_for_a_webhook_that_the_namespace_serves(app, monkeypatch):
    created = []

    def call_webhook(name):
        created.append(name)
        if name == "login" and "webhook" not in created:
            raise ApiError(Code.INTERNAL, 'failed calling webhook "check": no endpoints')

    app.define_db()
    app.add("Secret", "login", owner=app.add("Db", "db"))
    app.add("Deployment", "webhook", WORKLOAD)
    app.save_and_lose()
    before_create(monkeypatch, call_webhook)
    app.restore()
    assert created[-3:] == ["webhook", "login", "db"]


def test_an_object_survives_without_a_deleted_cluster_scoped_owner(app):
    app.add("ConfigMap", "owned", owner=app.add("ClusterRole", app.namespace))
    app.save_and_lose()
    app.delete("ClusterRole", app.namespace)
    assert "without its missing owner clusterrole/" in app.restore()
    assert owner_uids(app.get("ConfigMap", "owned")) == []


@pytest.mark.parametrize(("kind", "history"), [("Deployment", "ReplicaSet"), ("StatefulSet", "ControllerRevision")])
def test_a_workload_keeps_its_rollout_history(app, kind, history):
    app.add(kind, "web", WORKLOAD)
    app.wait(lambda: app.all(history))
    app.patch(kind, "web", "spec: {template: {metadata: {labels: {version: two}}}}")
    app.wait(lambda: len(app.all(history)) == 2)
    names = [one["metadata"]["name"] for one in app.all(history)]
    app.save_and_lose()
    app.restore()
    app.wait(lambda: app.status(kind, "web").get("updatedReplicas"))
    uid = app.get(kind, "web")["metadata"]["uid"]
    assert {one["metadata"]["name"]: owner_uids(one) for one in app.all(history)} == {name: [uid] for name in names}
    assert "nothing to change" in app.restore()


def test_a_pod_gets_its_account_and_class_and_is_not_refused_by_later_limits(app):
    name = app.namespace
    app.add("PriorityClass", name, "value: 7")
    app.add("ClusterRole", name)
    app.add("ServiceAccount", "runner")
    subjects = f"subjects: [{{kind: ServiceAccount, name: runner, namespace: {name}}}]"
    app.add("ClusterRoleBinding", name, f"roleRef: {{kind: ClusterRole, name: {name}}}, {subjects}")
    account = {"kubernetes.io/service-account.name": "runner"}
    token = app.add("Secret", "token", "type: kubernetes.io/service-account-token", annotations=account)
    app.add("Pod", "p", f"spec: {{serviceAccountName: runner, priorityClassName: {name}, {CONTAINERS}}}")
    app.add("LimitRange", "limits", "spec: {limits: [{type: Container, default: {cpu: 10m}}]}")
    app.add("ResourceQuota", "quota", "spec: {hard: {pods: '0', secrets: '0'}}")
    app.save_and_lose()
    for kind in (kinds := ("PriorityClass", "ClusterRole", "ClusterRoleBinding")):
        app.delete(kind, name)
    app.restore()
    assert all(app.get(kind, name) for kind in kinds)
    assert not app.get("Pod", "p")["spec"]["containers"][0].get("resources")
    assert app.get("Secret", "token")["data"]["token"] != token["data"]["token"]
    assert "nothing to change" in app.restore()


@pytest.mark.parametrize("is_volume_deleted", [False, True])
def test_a_claim_gets_its_retained_volume_and_its_owner(app, is_volume_deleted):
    app.add_bound_claim(owner=app.add("ConfigMap", "owner"))
    app.save_and_lose()
    if is_volume_deleted:
        app.delete("PersistentVolume", app.namespace)
    app.restore()
    claim = app.get("PersistentVolumeClaim", "data")
    assert (claim["spec"]["volumeName"], claim["status"]["phase"]) == (app.namespace, "Bound")
    assert owner_uids(claim) == [app.get("ConfigMap", "owner")["metadata"]["uid"]]


def test_a_taken_node_port_fails_the_restore_until_it_is_free(app):
    spec = app.add("Service", "web", "spec: {type: NodePort, ports: [{port: 80}]}")["spec"]
    app.save()
    app.delete("Service", "web")
    app.add("Service", "other", f"spec: {spec}")
    said = app.restore(code=1)
    assert "gets a new address" in said
    assert "has another node port" in said
    app.restore(code=1)
    app.delete("Service", "other")
    app.restore()
    assert app.get("Service", "web")["spec"]["ports"] == spec["ports"]


@pytest.mark.parametrize(
    ("kind", "saved", "present"),
    [
        ("Secret", "data: {a: eA==}", "data: {a: eQ==}, immutable: true"),
        ("Service", "spec: {clusterIP: None}", "spec: {ports: [{port: 80}]}"),
        ("RoleBinding", "roleRef: {kind: Role, name: a}", "roleRef: {kind: Role, name: b}"),
        ("Pod", f"spec: {{{CONTAINERS}}}", f"spec: {{hostname: other, {CONTAINERS}}}"),
        ("Deployment", WORKLOAD, WORKLOAD.replace("a: b", "a: c")),
        ("StatefulSet", WORKLOAD, WORKLOAD.replace("selector", "serviceName: other, selector")),
    ],
    ids=lambda text: text if text.isalpha() else "",
)
def test_an_immutable_object_is_replaced_only_after_confirmation(app, kind, saved, present):
    app.add(kind, "one", saved)
    app.save()
    app.delete(kind, "one")
    uid = app.add(kind, "one", present)["metadata"]["uid"]
    app.restore(code=1)
    assert app.get(kind, "one")["metadata"]["uid"] == uid
    assert "replaced" in app.restore("--yes")
    assert "nothing to change" in app.restore()


def test_a_copy_starts_no_job_by_itself(app):
    """Regression: the copy of a nightly job would have sent its invoices a second time."""

    async def copy(client):
        plan = await plan_namespace(client, contents_of(app.file), original, now_ms=0, target=app.namespace)
        await (writer := PlanWriter(client, plan, SystemClock(), print, print)).write(plan.steps)
        assert writer.failures() == []
        return sorted(which.name for which in plan.suspended)

    original = app.namespace
    unfinished = f"spec: {{restartPolicy: Never, nodeSelector: {{fits: nowhere}}, {CONTAINERS}}}"
    template = f"template: {{{unfinished}}}"
    app.add("CronJob", "nightly", f"spec: {{schedule: '0 0 30 2 *', jobTemplate: {{spec: {{{template}}}}}}}")
    app.add("Job", "running", f"spec: {{{template}}}")
    app.add("Job", "paused", f"spec: {{suspend: true, {template}}}")
    app.add("Pod", "once", unfinished)
    app.wait(lambda: app.status("Job", "running").get("active"))
    app.save()
    app.namespace += "-copy"
    assert app.call(copy) == ["nightly", "running"]
    assert [one["spec"]["suspend"] for one in (*app.all("CronJob"), *app.all("Job"))] == [True] * 3
    app.wait(lambda: app.status("Job", "running").get("conditions"))
    assert app.all("Pod") == []


def test_a_copy_takes_neither_the_ports_nor_the_volume_of_the_original(app):
    async def copy(client):
        saved = contents_of(app.file)
        plan = await plan_namespace(client, saved, original, now_ms=0, target=app.namespace, with_files=())
        await (writer := PlanWriter(client, plan, SystemClock(), print, print)).write(plan.steps)
        return writer.failures()

    original = app.namespace
    app.add_bound_claim()
    service = app.add("Service", "web", "spec: {type: NodePort, ports: [{port: 80}]}")
    subjects = f"subjects: [{{kind: Group, name: 'system:serviceaccounts:{original}'}}]"
    app.add("RoleBinding", "all", f"roleRef: {{kind: Role, name: a}}, {subjects}", owner=service)
    app.save()
    app.namespace += "-copy"
    (failure,) = app.call(copy)
    assert "are in no backup" in failure
    assert app.get("PersistentVolume", original)["spec"]["claimRef"]["namespace"] == original
    binding = app.get("RoleBinding", "all")
    assert binding["subjects"][0]["name"] == f"system:serviceaccounts:{app.namespace}"
    assert owner_uids(binding) == [app.get("Service", "web")["metadata"]["uid"]]
    (failure,) = app.call(copy)
    assert "exists without its volume" in failure


def test_a_repeated_command_completes_a_restore_that_was_interrupted_at_any_write(app, monkeypatch):
    def failing(write):
        async def counted(*arguments, **options):
            if next(writes) == limit:
                raise UnavailableError(Code.UNAVAILABLE, "the connection broke")
            return await write(*arguments, **options)

        return counted

    app.define_db()
    db = app.add("Db", "db")
    app.patch("Db", "db", "status: {initialized: true}", "status")
    before = add_finished_job(app, owner=db)
    app.save()
    for limit in itertools.count():
        app.delete("Db", "db")
        app.wait(lambda: not app.all("Job") and not app.all("Pod"))
        with monkeypatch.context() as patched:
            writes = itertools.count()
            for name in ("create", "update", "patch"):
                patched.setattr(GrpcClient, name, failing(getattr(GrpcClient, name)))
            code = app.run("snapshot", "restore", str(app.file), "-n", app.namespace).exit_code
        app.restore()
        job, db = app.get("Job", "seed"), app.get("Db", "db")
        assert (job["status"], job["spec"]["suspend"], app.all("Pod")) == (before, False, []), limit
        assert (owner_uids(job), db["status"]) == ([db["metadata"]["uid"]], {"initialized": True}), limit
        if code == 0:
            break
    assert limit > 6
