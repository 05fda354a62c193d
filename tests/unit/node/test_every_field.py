"""No field of a pod, a volume or an image that restricts something is ignored.

Each field must be in exactly one of the tables below. A field of a new Kubernetes release fails the test until somebody
has decided about it. A message's name in front of a colon applies to the rest of its line.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from google.protobuf.descriptor import Descriptor, FieldDescriptor

import node
from controlplane.kube.agent_support import unsupported_in_pod, unsupported_in_volume
from controlplane.kube.protections import demands_of
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolume, PersistentVolumeSpec, PodSpec
from node.images.archive import SETTINGS
from node.kubelet.ignored_fields import IGNORED_FIELDS

ROOT = Path(node.__file__).parents[1]
#: The fields that are implemented, by a folder whose code must name them.
IMPLEMENTED = {
    "node": """
        PodSpec: volumes containers initContainers ephemeralContainers restartPolicy terminationGracePeriodSeconds
        PodSpec: activeDeadlineSeconds dnsPolicy dnsConfig hostAliases hostname hostnameOverride subdomain os resources
        PodSpec: setHostnameAsFQDN serviceAccountName hostNetwork hostPID hostIPC shareProcessNamespace overhead
        PodSpec: securityContext imagePullSecrets readinessGates runtimeClassName enableServiceLinks
        PodOS: name
        PodReadinessGate: conditionType
        HostAlias: ip hostnames
        PodDNSConfig: nameservers searches options
        PodDNSConfigOption: name value
        PodSecurityContext: runAsUser runAsGroup runAsNonRoot supplementalGroups fsGroup fsGroupChangePolicy
        SecurityContext: runAsUser runAsGroup runAsNonRoot privileged procMount
        Capabilities: add drop
        Sysctl: name value
        SeccompProfile: type localhostProfile
        AppArmorProfile: type localhostProfile
        EphemeralContainer: ephemeralContainerCommon targetContainerName
        Container: name image imagePullPolicy command args workingDir ports env envFrom resources resizePolicy
        Container: volumeMounts volumeDevices livenessProbe readinessProbe startupProbe lifecycle securityContext
        Container: terminationMessagePath terminationMessagePolicy stdin stdinOnce tty restartPolicy restartPolicyRules
        ContainerPort: name hostPort containerPort protocol hostIP
        ContainerResizePolicy: resourceName restartPolicy
        ContainerRestartRule: action exitCodes
        ContainerRestartRuleOnExitCodes: operator values
        ResourceRequirements: limits requests
        EnvVar: name value valueFrom
        EnvVarSource: fieldRef resourceFieldRef configMapKeyRef secretKeyRef fileKeyRef
        EnvFromSource: prefix configMapRef secretRef
        ConfigMapEnvSource: localObjectReference optional
        SecretEnvSource: localObjectReference optional
        ConfigMapKeySelector: localObjectReference key optional
        SecretKeySelector: localObjectReference key optional
        FileKeySelector: volumeName path key optional
        ObjectFieldSelector: fieldPath
        ResourceFieldSelector: containerName resource divisor
        LocalObjectReference: name
        Probe: handler initialDelaySeconds timeoutSeconds periodSeconds successThreshold failureThreshold
        Probe: terminationGracePeriodSeconds
        ProbeHandler: exec httpGet tcpSocket grpc
        Lifecycle: postStart preStop stopSignal
        LifecycleHandler: exec httpGet tcpSocket sleep
        ExecAction: command
        HTTPGetAction: path port host scheme httpHeaders
        HTTPHeader: name value
        TCPSocketAction: port host
        GRPCAction: port service
        SleepAction: seconds
        VolumeMount: name mountPath subPath subPathExpr mountPropagation
        VolumeDevice: name devicePath
    """,
    "node/storage": """
        Volume: name volumeSource
        VolumeSource: hostPath emptyDir secret nfs persistentVolumeClaim downwardAPI configMap projected ephemeral image
        HostPathVolumeSource: path type
        EmptyDirVolumeSource: sizeLimit
        NFSVolumeSource: server path readOnly
        SecretVolumeSource: secretName items defaultMode optional
        ConfigMapVolumeSource: localObjectReference items defaultMode optional
        DownwardAPIVolumeSource: items defaultMode
        ProjectedVolumeSource: sources defaultMode
        KeyToPath: key path mode
        DownwardAPIVolumeFile: path fieldRef resourceFieldRef mode
        VolumeProjection: secret downwardAPI configMap serviceAccountToken clusterTrustBundle podCertificate
        SecretProjection: localObjectReference items optional
        ConfigMapProjection: localObjectReference items optional
        DownwardAPIProjection: items
        ServiceAccountTokenProjection: audience expirationSeconds path
        ClusterTrustBundleProjection: name signerName labelSelector path optional
        PodCertificateProjection: signerName keyType maxExpirationSeconds credentialBundlePath keyPath
        PodCertificateProjection: certificateChainPath userAnnotations
        PersistentVolumeSpec: persistentVolumeSource claimRef mountOptions volumeMode
        PersistentVolumeSource: hostPath nfs local csi
        LocalVolumeSource: path fsType
        CSIPersistentVolumeSource: volumeHandle readOnly
    """,
    "node/runtime": "ImageVolumeSource: reference pullPolicy",
    "controlplane/api/admission": "PodSpec: automountServiceAccountToken priorityClassName",
    "controlplane/scheduler": """
        PodSpec: nodeName affinity tolerations schedulerName priority preemptionPolicy schedulingGates
        PodSpec: topologySpreadConstraints nodeSelector
        Affinity: nodeAffinity podAffinity podAntiAffinity
        NodeAffinity: requiredDuringSchedulingIgnoredDuringExecution preferredDuringSchedulingIgnoredDuringExecution
        PodAffinity: requiredDuringSchedulingIgnoredDuringExecution preferredDuringSchedulingIgnoredDuringExecution
        PodAntiAffinity: requiredDuringSchedulingIgnoredDuringExecution preferredDuringSchedulingIgnoredDuringExecution
        PreferredSchedulingTerm: weight preference
        WeightedPodAffinityTerm: weight podAffinityTerm
        PodAffinityTerm: labelSelector namespaces topologyKey namespaceSelector
        TopologySpreadConstraint: maxSkew topologyKey whenUnsatisfiable labelSelector minDomains nodeAffinityPolicy
        TopologySpreadConstraint: nodeTaintsPolicy
        NodeSelector: nodeSelectorTerms
        NodeSelectorTerm: matchExpressions matchFields
        NodeSelectorRequirement: key operator values
    """,
    "controlplane/api/rules": """
        PodSpec: serviceAccount
        PodAffinityTerm: matchLabelKeys mismatchLabelKeys
        TopologySpreadConstraint: matchLabelKeys
    """,
    "controlplane/kube": """
        Toleration: key operator value effect tolerationSeconds
        PersistentVolumeClaimVolumeSource: claimName
        PersistentVolumeSpec: capacity accessModes storageClassName nodeAffinity
        VolumeNodeAffinity: required
        CSIPersistentVolumeSource: driver
        PersistentVolumeClaimSpec: accessModes selector resources volumeName storageClassName volumeMode
        VolumeResourceRequirements: requests
    """,
    "controlplane/controllers/storage": """
        EphemeralVolumeSource: volumeClaimTemplate
        PersistentVolumeClaimTemplate: metadata spec
        PersistentVolumeClaimSpec: dataSource dataSourceRef
        PersistentVolumeSpec: persistentVolumeReclaimPolicy
    """,
}
#: The fields that a node enforces or refuses, with a value that asks for a protection.
DEMANDED = {
    "PodSpec: hostUsers": False,
    "PodSecurityContext: seccompProfile appArmorProfile": {"type": "RuntimeDefault"},
    "PodSecurityContext: seLinuxOptions": {"type": "own_t"},
    "PodSecurityContext: supplementalGroupsPolicy": "Strict",
    "PodSecurityContext: sysctls": [{"name": "net.ipv4.tcp_syncookies"}],
    "SecurityContext: seccompProfile appArmorProfile": {"type": "Localhost"},
    "SecurityContext: seLinuxOptions": {"type": "own_t"},
    "SecurityContext: capabilities": {"drop": ["ALL"]},
    "SecurityContext: allowPrivilegeEscalation": False,
    "SecurityContext: readOnlyRootFilesystem": True,
    "SELinuxOptions: user role type": "own",
    "GRPCAction: mode": "TLS",
    "VolumeMount: readOnly": True,
    "VolumeMount: recursiveReadOnly": "Enabled",
    "VolumeMount: bindMountOptions": ["noexec"],
    "PersistentVolumeClaimVolumeSource: readOnly": True,
    "EmptyDirVolumeSource: medium": "Memory",
    "EmptyDirVolumeSource: mode": 0o700,
    """
    SecretVolumeSource: defaultUser
    ConfigMapVolumeSource: defaultUser
    DownwardAPIVolumeSource: defaultUser
    ProjectedVolumeSource: defaultUser
    KeyToPath: user
    DownwardAPIVolumeFile: user
    ServiceAccountTokenProjection: user
    ClusterTrustBundleProjection: user
    PodCertificateProjection: user
    """: 1000,
}
#: The fields without an effect, by the reason why that does no harm.
HARMLESS = {
    "They concern only Windows.": "PodSecurityContext: windowsOptions\nSecurityContext: windowsOptions",
    "They restrict nothing, and give the Event FieldsIgnored.": """
        PodSpec: evictionResponders schedulingGroup
        PodSecurityContext: seLinuxChangePolicy
        HTTPGetAction: protocol
    """,
    "Runtimes give each container its own level, so naming one only lets pods share files.": "SELinuxOptions: level",
    "It has only one valid value.": "ObjectFieldSelector: apiVersion",
    "It names entries of spec.resourceClaims, which agents refuse.": "ResourceRequirements: claims",
    "Kubernetes does not limit the size of a volume with it either.": "VolumeResourceRequirements: limits",
    "They are parameters of CSI drivers. Agents refuse all drivers but ours, which has no parameters.": """
        PersistentVolumeClaimSpec: volumeAttributesClassName
        PersistentVolumeSpec: volumeAttributesClassName
        CSIPersistentVolumeSource: fsType volumeAttributes controllerPublishSecretRef nodeStageSecretRef
        CSIPersistentVolumeSource: nodePublishSecretRef controllerExpandSecretRef nodeExpandSecretRef
    """,
}
#: Messages that are single values or references, and are used as a whole.
VALUES = {
    "IntOrString", "LabelSelector", "ObjectMeta", "ObjectReference", "PodSchedulingGate", "Quantity",
    "TypedLocalObjectReference", "TypedObjectReference",
}  # fmt: skip
#: The keys of ``config`` in the OCI image specification 1.1, and Docker's further keys that images still have.
IMAGE_KEYS = """
    User ExposedPorts Env Entrypoint Cmd Volumes WorkingDir Labels StopSignal ArgsEscaped Memory MemorySwap CpuShares
    Healthcheck OnBuild Shell StopTimeout
"""
HARMLESS_IN_IMAGES = {
    "They only describe the image.": "ExposedPorts Labels",
    "They concern only builds, or Windows.": "ArgsEscaped OnBuild Shell",
    "The specification only reserves them, and the pod has fields for that.": "Memory MemorySwap CpuShares Healthcheck",
    "The grace period of the pod replaces it.": "StopTimeout",
}

FieldPath = tuple[FieldDescriptor, ...]


def names_in(table: str) -> list[str]:
    lines = (line.strip().partition(": ") for line in table.strip().splitlines())
    return [f"{message}.{field}" for message, _, fields in lines for field in fields.split()]


def name_of(field: FieldDescriptor) -> str:
    return f"{field.containing_type.name.replace('EphemeralContainerCommon', 'Container')}.{field.name}"


def with_value(path: FieldPath, value: object) -> dict[str, object]:
    """Return a spec in which only the field at ``path`` is set. Its containers have ``image: host``."""
    fields: dict[str, object] = {path[-1].name: value}
    for step in reversed(path[:-1]):
        if "volumeMounts" in step.message_type.fields_by_name:
            fields["image"] = "host"
        fields = {step.name: [fields] if step.is_repeated else fields}
    return fields


def is_unsupported(path: FieldPath) -> bool:
    """Return whether agents refuse every pod or PersistentVolume with this message."""
    if path[-1].message_type is None or path[-1].message_type.GetOptions().map_entry:
        return False
    spec = with_value(path, [{}] if path[-1].is_repeated else {})
    if path[0].containing_type is PodSpec.DESCRIPTOR:
        return f".{path[-1].name}" in unsupported_in_pod(PodSpec(**spec))
    return path[-1].name != "csi" and f".{path[-1].name} " in unsupported_in_volume(PersistentVolume(spec=spec))


def walk(message: Descriptor, path: FieldPath = ()) -> Iterator[FieldPath]:
    """Yield every path to a field, except for unsupported messages and for the fields inside of harmless ones."""
    for field in message.fields:
        if is_unsupported((*path, field)):
            continue
        yield (*path, field)
        inner = field.message_type
        if inner and not inner.GetOptions().map_entry and inner.name not in VALUES and name_of(field) not in NO_EFFECT:
            yield from walk(inner, (*path, field))


NO_EFFECT = [name for table in HARMLESS.values() for name in names_in(table)]
ASKING = {name: value for table, value in DEMANDED.items() for name in names_in(table)}
PATHS = [*walk(PodSpec.DESCRIPTOR), *walk(PersistentVolumeSpec.DESCRIPTOR)]


def test_every_field_is_implemented_refused_or_harmless() -> None:
    listed = [*NO_EFFECT, *ASKING, *(name for table in IMPLEMENTED.values() for name in names_in(table))]
    assert Counter(listed) == Counter({name_of(path[-1]) for path in PATHS})


@pytest.mark.parametrize("place", IMPLEMENTED)
def test_the_code_names_each_implemented_field(place: str) -> None:
    files = (one for one in (ROOT / place).rglob("*.py") if one.name != "ignored_fields.py")
    code = "".join(one.read_text() for one in files)
    fields = {name: name.partition(".")[2] for name in names_in(IMPLEMENTED[place])}
    assert [name for name, field in fields.items() if f".{field}" not in code and f'"{field}"' not in code] == []


def test_a_protection_is_demanded_wherever_its_field_can_be() -> None:
    missed = []
    for path in (one for one in PATHS if name_of(one[-1]) in ASKING):
        spec = PodSpec(**{"containers": [{"image": "host"}], **with_value(path, ASKING[name_of(path[-1])])})
        if not any(path[-1].name in demand.path for demand in demands_of({}, spec)):
            missed.append(".".join(step.name for step in path))
    assert missed == []


def test_no_demanded_field_is_also_reported_as_ignored() -> None:
    ignored = {f"{message}.{field}" for message, rows in IGNORED_FIELDS.items() for field in rows}
    assert ignored & ASKING.keys() == {"EmptyDirVolumeSource.medium"}  # only its values for huge pages


def test_every_setting_of_an_image_is_implemented_or_harmless() -> None:
    harmless = [key for keys in HARMLESS_IN_IMAGES.values() for key in keys.split()]
    assert sorted([*SETTINGS, *harmless]) == sorted(IMAGE_KEYS.split())
    code = (ROOT / "node/images/container.py").read_text()
    assert [key for key in SETTINGS if f'"{key}"' not in code] == []
