"""An operator starts as its Deployment would start it."""

from __future__ import annotations

import asyncio
import base64
import dataclasses
import os
import shutil
import socket
import sys
import tempfile
from pathlib import Path
from unittest.mock import MagicMock

import pytest
import yaml

from controlplane.base.errors import ConfigError
from controlplane.testing.operators import installation, manifests, pod
from controlplane.testing.operators.installation import plan_installation
from controlplane.testing.operators.manifests import read_manifests, reference_to
from controlplane.testing.operators.pod import OperatorPod
from controlplane.testing.operators.records import OperatorSetup, TrialOrder
from controlplane.testing.operators.rig import OperatorRig
from controlplane.testing.operators.scenario import Scenario, apply_step
from controlplane.testing.operators.storage_classes import missing_classes
from controlplane.testing.operators.trial import run_trial
from controlplane.testing.operators.user import ScenarioUser
from controlplane.testing.operators.workers import trial_workers
from tests.unit.testing.operators.support import PAGE, call, small_operator

INSTALLATION = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: controller-manager, namespace: system}
spec:
  selector: {matchLabels: {app: manager}}
  template:
    metadata: {labels: {app: manager}}
    spec:
      containers:
      - {name: kube-rbac-proxy, image: proxy, args: [--upstream]}
      - name: manager
        image: controller
        command: [/manager]
        args: ["PORT", /quarterdeck-settings.txt]
        ports: [{name: webhook, containerPort: PORT}]
        env:
        - {name: OWN_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        - {name: OWN_ADDRESS, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: TOKEN, valueFrom: {secretKeyRef: {name: absent, key: token}}}
        volumeMounts:
        - {name: scratch, mountPath: /tmp}
        - {name: cert, mountPath: /tmp/k8s-webhook-server/serving-certs}
        - {name: settings, mountPath: /quarterdeck-settings.txt, subPath: text}
      volumes:
      - {name: scratch, emptyDir: {}}
      - {name: cert, secret: {secretName: serving-cert}}
      - {name: settings, configMap: {name: settings}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: settings, namespace: system}, data: {text: mounted}}
---
apiVersion: v1
kind: Service
metadata: {name: webhooks, namespace: system}
spec: {selector: {app: manager}, ports: [{port: 443, targetPort: webhook}]}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata: {name: labels}
webhooks:
- name: labels.example.com
  admissionReviewVersions: [v1]
  sideEffects: None
  clientConfig: {service: {name: webhooks, namespace: system}, caBundle: Cg==}
  objectSelector: {matchLabels: {wants: labels}}
  rules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [configmaps]}]
---
{apiVersion: cert-manager.io/v1, kind: Certificate, metadata: {name: a, namespace: system}, spec: {secretName: issued}}
---
{apiVersion: monitoring.coreos.com/v1, kind: ServiceMonitor, metadata: {name: metrics}}
"""
EMPTY_SECRET = "---\n{apiVersion: v1, kind: Secret, metadata: {name: serving-cert, namespace: system}}\n"


def objects(text: str = INSTALLATION) -> list[dict]:
    return list(yaml.safe_load_all(text.replace("PORT", "9000")))


def planned(plan, reference: str) -> dict:
    return next(one for one in plan.manifests if reference_to(one) == reference)


def program(file: Path, text: str) -> Path:
    file.write_text(f"#!/bin/sh\n{text}\n")
    file.chmod(0o755)
    return file


def deny_namespaces(monkeypatch) -> None:
    for module in (pod, installation):
        monkeypatch.setattr(module, "mount_problem", lambda: "unshare: Operation not permitted")


@pytest.mark.slow
@pytest.mark.parametrize("case", ["supplied certificate", "own certificate", "no namespaces"])
def test_the_process_gets_its_pod_and_answers_webhooks_also_after_a_restart(
    quarterdeck, quarterdeck_operator, tmp_path, monkeypatch, case: str
) -> None:
    if case == "no namespaces":
        deny_namespaces(monkeypatch)
    with socket.create_server(("127.0.0.1", 0)) as free:
        text = INSTALLATION.replace("PORT", str(free.getsockname()[1]))
    if case == "own certificate":
        text = text.replace("settings.txt]", "settings.txt, issued]") + EMPTY_SECRET
    (tmp_path / "install.yaml").write_text(text)
    script = Path(__file__).with_name("webhook_operator.py")
    manager = program(tmp_path / "manager", f'exec {sys.executable} -IS {script} "$@"')
    rig = quarterdeck_operator.start([manager], apply=tmp_path / "install.yaml")._rig

    async def create_during_a_restart(site) -> dict:
        rig.restart(0.3)
        metadata = {"name": "new", "labels": {"wants": "labels"}}
        await rig.user.perform(apply_step([{"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}]))
        return (await rig.user.request("GET", "/api/v1/namespaces/default/configmaps/new"))[1]["metadata"]["labels"]

    account = {} if pod.mount_problem() else {"account": "system"}
    assert {"settings": "mounted", "variable": "system", **account}.items() <= quarterdeck._do(
        create_during_a_restart
    ).items()
    assert not os.path.lexists("/quarterdeck-settings.txt")


@pytest.mark.slow
def test_a_claim_of_an_unknown_class_lets_its_pod_run(quarterdeck, quarterdeck_operator, tmp_path) -> None:
    (tmp_path / "definition.yaml").write_text(PAGE.read_text().partition("\n---\n")[0])
    rig = quarterdeck_operator.start(small_operator(), apply=tmp_path / "definition.yaml")._rig
    text = """
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {storageClassName: fast, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: db, labels: {app: db}}
spec: {containers: [{name: db, image: db}], volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]}
"""
    quarterdeck._do(lambda site: rig.user.install(objects(text)))
    quarterdeck.pods("app=db").wait_ready(1)


@pytest.mark.parametrize(
    "text",
    [
        "spec: {a: [{b: {storageClassName: fast}}]}",
        "storageClass: fast",
        "storage_class: {name: fast}",
        "persistence: {class: fast}",
        "dataStorageClassNames: [fast]",
        "annotations: {volume.beta.kubernetes.io/storage-class: fast}",
        "[{op: add, path: /spec/storageClassName, value: fast}]",
        "env: [{name: STORAGE_CLASS, value: fast}]",
        "[{storageClass: fast}, {storageClass: own}, {storageClass: ''}, {kind: StorageClass, metadata: {name: own}}]",
    ],
)
def test_a_storage_class_is_found_under_its_usual_names(text: str) -> None:
    assert missing_classes(yaml.safe_load(text)) == {"fast"}


def test_only_a_command_without_arguments_gets_those_of_the_deployment() -> None:
    assert plan_installation(["true"], objects()).pod.arguments == ["9000", "/quarterdeck-settings.txt"]
    plan = plan_installation(["true", "--own"], objects())
    assert plan.pod.arguments == []
    assert "but not its arguments" in plan.notes[0]


@pytest.mark.parametrize(
    ("command", "arguments"),
    [("[/operator, run]", ["run", "9000"]), ("[tini, --, /bin/true]", ["9000"]), ("[python3, main.py]", [])],
)
def test_the_words_for_a_wrapper_are_not_the_operators_arguments(command: str, arguments: list[str]) -> None:
    assert (
        plan_installation(["true"], objects(INSTALLATION.replace("[/manager]", command))).pod.arguments[:-1]
        == arguments
    )


def test_a_relative_path_of_a_mounted_file_becomes_absolute() -> None:
    text = INSTALLATION.replace(", /quarterdeck-settings.txt]", ", --config=quarterdeck-settings.txt, tmp]")
    assert plan_installation(["true"], objects(text)).pod.arguments[1:] == ["--config=/quarterdeck-settings.txt", "tmp"]


@pytest.mark.slow
def test_a_sample_goes_to_the_only_namespace_that_the_operator_watches(tmp_path) -> None:
    definition, page = read_manifests(PAGE)[:2]
    page["metadata"].pop("namespace", None)
    script = tmp_path / "watcher.py"
    script.write_text(Path(small_operator()[-1]).read_text().replace("/default", "/watched"))
    setup = OperatorSetup([sys.executable, "-IS", str(script)], [definition], 1)
    order = TrialOrder(Scenario("create", (apply_step([page]),)), 0.5)
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        record = runner.run(run_trial(setup, order, tmp_path, lambda **message: None))
    assert {one["metadata"]["namespace"] for one in record.objects} == {"watched"}


@pytest.mark.slow
def test_a_sample_may_have_fields_without_a_value(quarterdeck) -> None:
    definition, page = read_manifests(PAGE)[:2]
    schema = definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    schema["required"], schema["properties"]["spec"]["required"] = ["spec"], []

    async def install(site) -> set:
        user = ScenarioUser(site, "default")
        try:
            await user.install([definition, page | {"spec": None}, page | {"spec": {"replicas": None}}])
            return {one.kind for one in user.written}
        finally:
            await user.close()

    assert "Page" in quarterdeck._do(install)


@pytest.mark.quarterdeck(replicas=3)
def test_an_operator_starts_only_when_a_lagging_replica_also_serves_its_kinds(quarterdeck) -> None:
    async def install(site) -> set:
        user = ScenarioUser(site, "default")
        lagging = next(one.app for one in site.replicas.running.values() if one is not site.replicas.one())
        try:
            await lagging.kinds._serving.acquire()
            asyncio.get_running_loop().call_later(1, lagging.kinds._serving.release)
            await user.install(read_manifests(PAGE)[:1])
            return {one.kind for one in lagging.api.served_kinds}
        finally:
            await user.close()

    assert "Page" in quarterdeck._do(install)


def test_another_applications_deployment_is_used_only_if_the_user_names_it() -> None:
    database = objects(INSTALLATION.replace("controller-manager", "db").replace("name: manager", "name: db"))
    plan = plan_installation(["true"], database)
    assert plan.pod.manifest is None
    assert planned(plan, "MutatingWebhookConfiguration/labels")["webhooks"] == []
    assert plan_installation(["true"], database, "db").pod.webhook_ports == [9000]
    assert plan_installation(["true"], objects(), "none").pod.manifest is None
    with pytest.raises(ConfigError, match="choose one of: db, none"):
        plan_installation(["true"], database, "web")


def test_notes_name_missing_and_skipped_objects(monkeypatch) -> None:
    monkeypatch.setenv("ENABLE_WEBHOOKS", "false")
    deny_namespaces(monkeypatch)
    plan = plan_installation(["true"], objects(INSTALLATION.replace('["PORT"', '[--leader-elect, "PORT"')))
    for part in ("labels.example.com", "Secret/absent", "ServiceMonitor (monitoring", "no mount namespace"):
        assert part in "\n".join(plan.notes)
    assert plan.pod.webhook_ports == []
    assert "--leader-elect" not in plan.pod.arguments


def test_a_conversion_webhook_without_an_applied_service_leads_to_the_default_port() -> None:
    definition = read_manifests(PAGE)[0]
    definition["spec"]["conversion"] = {"webhook": {"clientConfig": {"service": {"name": "a", "namespace": "b"}}}}
    plan = plan_installation(["true"], [definition])
    bundle = plan.manifests[0]["spec"]["conversion"]["webhook"]["clientConfig"]["caBundle"]
    assert base64.b64decode(bundle).decode() == plan.pod.certificate["ca.crt"]
    assert planned(plan, "Service/a")["spec"]["ports"][0]["port"] == 443
    assert planned(plan, "EndpointSlice/a-443")["ports"][0]["port"] == 9443


def test_a_kustomization_is_rendered_by_the_program_that_is_installed(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "kustomization.yaml").write_text("namePrefix: a-")
    with pytest.raises(ConfigError, match="neither kustomize nor kubectl"):
        read_manifests(tmp_path)
    program(tmp_path / "kubectl", 'echo "{apiVersion: v1, kind: Secret, metadata: {name: $1}}"')
    assert reference_to(*read_manifests(tmp_path / "kustomization.yaml")) == "Secret/kustomize"
    program(tmp_path / "kustomize", "echo no such base >&2; exit 1")
    with pytest.raises(ConfigError, match="has failed: no such base"):
        read_manifests(tmp_path)


@pytest.mark.parametrize(
    ("name", "text", "advice"),
    [
        ("Chart.yaml", "name: web", "helm template operator .* --include-crds"),
        ("service.yaml", "{{- if .Values.on }}\nkind: Service", "helm template"),
        ("old.yaml", "{apiVersion: apiextensions.k8s.io/v1beta1, kind: A, metadata: {name: a}}", "controller-gen"),
    ],
)
def test_input_that_cannot_be_applied_gets_advice(tmp_path, name: str, text: str, advice: str) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(ConfigError, match=advice):
        read_manifests(tmp_path)


def test_a_file_may_be_larger_than_one_object(tmp_path) -> None:
    one = f"---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: a}}\ndata: {{a: {'x' * (1 << 20)}}}\n"
    (tmp_path / "all.yaml").write_text(one * 5)
    assert len(one) * 5 > manifests.DOCUMENT_BYTES_MAX
    assert len(read_manifests(tmp_path / "all.yaml")) == 5


@pytest.mark.parametrize(
    ("made", "after_s", "is_progress"),
    [
        (call("watch", "Page"), 60, False),
        (call("watch", "Page"), 2, False),
        (call("get", "Secret/a"), 60, False),
        (call("update", "Page/a", changed=False), 60, False),
        (call("update", "Lease/a", is_noise=True), 2, False),
        (call("get", "Secret/a"), 2, True),
        (call("watch", "Secret"), 60, True),
        (call("create", "Secret/a"), 60, True),
    ],
)
async def test_reopened_watches_resyncs_and_leases_do_not_restart_the_patience(tmp_path, made, after_s, is_progress):
    rig = OperatorRig(MagicMock(), MagicMock(namespace="default"), ["true"], tmp_path, (), pod=OperatorPod())
    rig.now_s = lambda: 0.0
    rig.relay.on_call(call("watch", "Page"))
    rig.begin_step(1, "apply")
    rig.now_s = lambda: after_s
    rig.relay.on_call(made)
    await rig.stop()
    assert rig._active_s == (after_s if is_progress else 0)


def test_a_kustomization_that_only_lists_files_needs_no_program(tmp_path, monkeypatch) -> None:
    """Such folders, like Kubebuilder's config/samples, worked before kustomizations were rendered."""
    monkeypatch.setenv("PATH", str(tmp_path))
    for name in "ab":
        (tmp_path / f"{name}.yaml").write_text(f"{{apiVersion: v1, kind: Secret, metadata: {{name: {name}}}}}")
    for text, names in (("resources: [b.yaml]", ["b"]), ("resources:\n# none yet", ["a", "b"]), ("", ["a", "b"])):
        (tmp_path / "kustomization.yaml").write_text(text)
        assert [one["metadata"]["name"] for one in read_manifests(tmp_path)] == names


def test_objects_of_removed_beta_versions_are_left_out() -> None:
    text = INSTALLATION.replace("admissionregistration.k8s.io/v1", "admissionregistration.k8s.io/v1beta1")
    text += "---\n{apiVersion: policy/v1beta1, kind: PodDisruptionBudget, metadata: {name: a}}"
    plan = plan_installation(["true"], objects(text))
    assert not [one for one in plan.manifests if "beta" in one["apiVersion"]]
    assert plan.pod.webhook_ports == []


def test_a_shell_command_can_switch_the_webhooks_off() -> None:
    assert plan_installation(["sh", "-c", "ENABLE_WEBHOOKS=false exec true"], objects()).pod.webhook_ports == []


def test_a_supplied_secret_has_the_files_that_the_arguments_name() -> None:
    text = INSTALLATION.replace('["PORT"', '[--key=/tmp/k8s-webhook-server/serving-certs/key, "PORT"')
    data = planned(plan_installation(["true"], objects(text)), "Secret/serving-cert")["data"]
    assert data["key"] == data["tls.key"]


def test_an_address_does_not_become_a_path_in_a_mounted_working_directory() -> None:
    text = INSTALLATION.replace('args: ["PORT"', 'workingDir: /tmp\n        args: ["--bind=127.0.0.1:80", a.yaml')
    assert plan_installation(["true"], objects(text)).pod.arguments[:2] == ["--bind=127.0.0.1:80", "/tmp/a.yaml"]


CHART = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: operator}
spec:
  selector: {matchLabels: {app: operator}}
  template:
    metadata: {labels: {app: operator}}
    spec:
      containers:
      - name: operator
        image: operator
        env:
        - {name: GOMEMLIMIT, valueFrom: {resourceFieldRef: {resource: limits.memory}}}
        - {name: NO_PROXY, value: .svc}
        - {name: TOKEN, valueFrom: {secretKeyRef: {name: filled-by-a-job, key: token}}}
        volumeMounts: [{name: host, mountPath: FOLDER/localtime}, {name: settings, mountPath: FOLDER/settings}]
      volumes: [{name: host, hostPath: {path: /etc/localtime}}, {name: settings, emptyDir: {}}]
---
{apiVersion: v1, kind: Secret, metadata: {name: filled-by-a-job}}
"""


@pytest.mark.slow
def test_the_pod_of_a_chart_takes_nothing_from_the_user(quarterdeck_operator, tmp_path, monkeypatch) -> None:
    """The operator keeps the machine's file, the user's settings and certificate, and a /tmp that others see."""
    monkeypatch.delenv("GOMEMLIMIT", raising=False)
    for name in ("localtime", "settings/own", "certs/tls.crt"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(f"{name} ")
    (tmp_path / "chart.yaml").write_text(CHART.replace("FOLDER", str(tmp_path)))
    (tmp_path / "definition.yaml").write_text(PAGE.read_text().partition("\n---\n")[0])
    script = (
        f"cat {tmp_path}/localtime $1 $3/tls.crt > $4/seen; echo $GOMEMLIMIT ${{NO_PROXY##*,}} >> $4/seen\n"
        f"test -f $TMPDIR/k8s-webhook-server/serving-certs/tls.key && exec {' '.join(small_operator())}"
    )
    with tempfile.TemporaryDirectory(dir="/tmp") as parent:
        shared = Path(f"{parent}.new")  # an entry directly in /tmp that does not exist at the start
        command = [tmp_path / "settings/own", "--cert-dir", tmp_path / "certs", shared]
        try:
            quarterdeck_operator.start([program(tmp_path / "run", f"mkdir $4; {script}"), *command], apply=tmp_path)
            *files, memory, direct = (shared / "seen").read_text().split()
        finally:
            shutil.rmtree(shared, ignore_errors=True)
    assert (files, direct) == (["localtime", "settings/own", "certs/tls.crt"], "127.0.0.1")
    assert int(memory) > 0


@pytest.mark.slow
def test_webhooks_are_left_out_if_the_operator_does_not_open_their_port(
    quarterdeck, quarterdeck_operator, tmp_path, monkeypatch, capsys
) -> None:
    monkeypatch.setattr("controlplane.testing.operators.rig._WEBHOOKS_S", 0.1)
    (tmp_path / "install.yaml").write_text(
        PAGE.read_text().partition("\n---\n")[0] + "\n---" + INSTALLATION.replace("PORT", "9000")
    )
    rig = quarterdeck_operator.start(small_operator(), apply=tmp_path)._rig
    assert "does not listen on port 9000" in capsys.readouterr().err
    path = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/labels"
    assert not quarterdeck._do(lambda site: rig.user.request("GET", path))[1].get("webhooks")


@pytest.mark.slow
def test_trials_run_without_the_webhooks_that_the_first_start_has_not_served(tmp_path, monkeypatch) -> None:
    # The trials run in other processes, whose wait for the port is shortened at their start.
    shorten = "import controlplane.testing.operators.rig as rig; rig._WEBHOOKS_S = 0.1"
    (tmp_path / "sitecustomize.py").write_text(shorten)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    plan = plan_installation(small_operator(), [read_manifests(PAGE)[0], *objects()])
    setup = OperatorSetup(small_operator(), plan.manifests, 1, dataclasses.asdict(plan.pod))
    metadata, notes = {"name": "new", "labels": {"wants": "labels"}}, []
    step = apply_step([{"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}])

    async def errors() -> list[str]:
        async with trial_workers(setup, 1) as workers:
            workers.on_note = notes.append
            return [(await workers.run(TrialOrder(Scenario("create", steps), 0.3))).error for steps in ((), (step,))]

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        assert runner.run(errors()) == ["", ""]
    assert ["port 9000" in one for one in notes] == [True]


def test_the_output_of_helm_may_repeat_a_key(tmp_path) -> None:
    (tmp_path / "all.yaml").write_text("---\n# Source: a.yaml\n{apiVersion: v1, kind: A, kind: B, metadata: {name: a}}")
    assert reference_to(*read_manifests(tmp_path)) == "B/a"


@pytest.mark.parametrize(("verb", "classes"), [("get", {"fast"}), ("create", set()), ("*", set())])
def test_no_storage_class_is_supplied_if_a_role_lets_the_operator_create_it(verb: str, classes: set[str]) -> None:
    role = {"kind": "ClusterRole", "rules": [{"resources": ["storageclasses"], "verbs": [verb]}]}
    assert missing_classes([role, {"storageClassName": "fast"}]) == classes


def test_objects_without_a_namespace_go_to_the_one_that_their_webhook_names(tmp_path) -> None:
    rendered = objects()
    for one in rendered:
        one["metadata"].pop("namespace", None)
    (tmp_path / "chart.yaml").write_text(yaml.safe_dump_all(rendered))
    found = {one["kind"]: one["metadata"].get("namespace") for one in read_manifests(tmp_path)}
    assert {found[kind] for kind in ("Deployment", "ConfigMap", "Service")} == {"system"}
    assert found["MutatingWebhookConfiguration"] is None


@pytest.mark.parametrize(("user", "is_told"), [(1000, True), (0, False)])
def test_a_plain_user_gets_a_note_about_a_privileged_webhook_port(monkeypatch, user: int, is_told: bool) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: user)
    notes = plan_installation(["true"], objects(INSTALLATION.replace("PORT", "443"))).notes
    assert any("port 443" in one for one in notes) is is_told


def test_a_mount_that_hangs_is_a_mount_problem(monkeypatch) -> None:
    monkeypatch.setattr(pod, "_LAUNCHER", ("sh", "-c", "exec sleep 5"))
    monkeypatch.setattr(pod, "_MOUNT_S", 0.01)
    assert "takes more than" in pod.mount_problem.__wrapped__()


@pytest.mark.parametrize("names_path", [False, True])
async def test_a_program_without_a_deployment_gets_local_mode_and_the_certificate_that_it_names(
    tmp_path, monkeypatch, names_path: bool
) -> None:
    monkeypatch.setattr(pod, "mount_problem", lambda: "")
    folder = "/tmp/k8s-webhook-server/serving-certs"
    command = [str(program(tmp_path / "manager", f"cat {folder}/tls.crt" if names_path else "true"))]
    sandbox = pod.OperatorSandbox(MagicMock(), plan_installation(command, []).pod, "default", tmp_path / "pod")
    words, variables = await sandbox.prepare(command)
    assert (folder in words) is names_path
    assert variables["OSDK_FORCE_RUN_MODE"] == "local"
