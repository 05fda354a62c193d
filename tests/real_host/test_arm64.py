"""An arm64 guest is installed by the manual, and restores the backup of an x86-64 machine.

Like a Raspberry Pi 5 with its own distribution, the guest has pages of 16 KiB and no control group for memory.
"""

from __future__ import annotations

import hashlib
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from chaos.cluster.machines import machines_on
from controlplane.qd.local_cluster.containerd_image import find_busybox
from controlplane.qd.local_cluster.faults.hosts import OUTSIDE
from tests.conftest import not_run
from tests.e2e.images_support import PrivateRegistry
from tests.real_host import arm64_disk
from tests.real_host.disk import ENVIRONMENT
from tests.real_host.guest import ARM64, Guest, eventually
from tests.real_host.proxy import proxy_to
from tests.real_host.site import DATA, GUEST, NODE, REGISTRY, Site
from tests.unit.node.images.support import Made, link, save, tar

pytestmark = [
    pytest.mark.long,
    pytest.mark.hosts,
    pytest.mark.timeout(3600),
    pytest.mark.needs("apt-get", "apt"),
    pytest.mark.needs("depmod", "kmod"),
    pytest.mark.needs("docker-registry", "docker-registry"),
    pytest.mark.needs("kubectl", "kubernetes-client"),
    pytest.mark.needs("qemu-system-aarch64", "qemu-system-arm"),
    pytest.mark.needs("restic", "restic"),
    pytest.mark.needs("skopeo", "skopeo"),
    pytest.mark.needs("ssh", "openssh-client"),
]

_IMAGE = f"{REGISTRY}/web:1"
_PROGRAMS = "cat dd echo grep httpd seq sh sha256sum sleep timeout uname unshare wget"
_ROWS = 200_000
_APPLICATION = f"""
apiVersion: v1
kind: Secret
metadata: {{name: web}}
stringData: {{PASSWORD: kept}}
---
apiVersion: v1
kind: Service
metadata: {{name: web}}
spec: {{selector: {{app: web}}, ports: [{{port: 80, targetPort: 8000}}]}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{name: web}}
spec:
  serviceName: web
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      securityContext: {{seccompProfile: {{type: RuntimeDefault}}}}
      containers:
      - name: web
        image: {_IMAGE}
        command: [sh, -c, uname -m >>/data/machines; exec httpd -f -p 8000 -h /data]
        envFrom: [secretRef: {{name: web}}]
        volumeMounts: [{{name: data, mountPath: /data}}]
  volumeClaimTemplates:
  - metadata: {{name: data}}
    spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}
"""
_GREEDY = f"""
apiVersion: v1
kind: Pod
metadata: {{name: greedy}}
spec:
  restartPolicy: Never
  containers:
  - name: greedy
    image: {_IMAGE}
    command: [sh, -c, dd if=/dev/zero bs=128M count=1 | sleep 60]
    resources: {{limits: {{memory: 64Mi}}}}
"""
_CLIENT = f"""
apiVersion: v1
kind: Pod
metadata: {{name: client-0}}
spec:
  nodeSelector: {{kubernetes.io/arch: arm64}}
  containers:
  - name: client
    image: {_IMAGE}
    command: [sh, -c, sleep 3600]
    volumeMounts: [{{name: data, mountPath: /data}}]
  volumes: [{{name: data, persistentVolumeClaim: {{claimName: client}}}}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: client}}
spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 1Gi}}}}}}
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Iterator[Site]:
    if (busybox := find_busybox()) is None:
        not_run("no static busybox (package busybox-static)")
    folder, media = tmp_path_factory.mktemp("guest"), tmp_path_factory.mktemp("media")
    base = arm64_disk.debian(pytestconfig.cache.mkdir("real-host"))
    images = [_image(busybox, "linux/amd64"), _image(base / arm64_disk.BUSYBOX, "linux/arm64")]
    with machines_on(tmp_path_factory.mktemp("machines"), [NODE], network=478) as machines, ExitStack() as stack:
        registry = PrivateRegistry(tmp_path_factory.mktemp("registry"))
        stack.callback(registry.stop)
        registry.push_index(images, "web:1")
        hosts = machines.hosts
        guest = Guest(folder, hosts, hosts.free_address(10))
        made = Site(guest, machines)
        _back_up_on_x86(made, images[0], media)
        arm64_disk.build(base, folder, media, name=GUEST, address=guest.address, gateway=hosts.free_address(250))
        stack.callback((folder / "disk").unlink)
        stack.callback(guest.cut_power)
        guest.boot(ARM64, "cgroup_disable=memory")
        guest.run(f"python3 -m venv {ENVIRONMENT}")
        guest.run("pip install /srv/wheels/quarterdeck-*.whl")
        assert guest.run("uname -m; getconf PAGESIZE").split() == ["aarch64", "16384"]
        guest.run(f"uname -r; systemctl --version | head -1; python -V; date --set=@{time.time():.0f}")
        proxy = stack.enter_context(proxy_to(registry.address, address=hosts.address(OUTSIDE)))
        made.found(proxy, "--restore /media/backups --key-file /media/secret")
        _create(made, _CLIENT)
        yield made
        assert "Traceback" not in guest.run(f"journalctl -u quarterdeck --no-pager; cat {DATA}/log/*.log")


def _image(busybox: Path, platform: str) -> Made:
    files = {"bin/busybox": busybox.read_bytes(), **{f"bin/{name}": link("busybox") for name in _PROGRAMS.split()}}
    return Made([tar(files)], platform=platform)


def _create(site: Site, manifests: str) -> None:
    (site.machines.folder / "app.yaml").write_text(manifests)
    site.kubectl("create", "--validate=false", "-f", "app.yaml").check_returncode()


def _back_up_on_x86(site: Site, image: Made, media: Path) -> None:
    """Run the application on a test machine, make a backup, and end that machine."""
    machines = site.machines
    (images := machines.folder / "images").mkdir()
    save(images / "web.tar", _IMAGE, image=image)
    machines.found(NODE, f"--node-arg=--images={images}")
    shutil.copy(machines.folder / NODE / "kubeconfig", machines.folder)
    _create(site, _APPLICATION)
    site.in_pod("web", f"test -s /data/machines && seq {_ROWS} >/data/rows")
    (media / "backups").mkdir()
    (media / "secret").write_text(machines.qd(NODE, "backup", "enable", str(media / "backups")))
    machines.qd(NODE, "backup", "now")
    machines.die(NODE)


def test_objects_and_files_are_restored(site: Site) -> None:
    rows = "".join(f"{row + 1}\n" for row in range(_ROWS)).encode()
    assert site.in_pod("web", "sha256sum /data/rows").split()[0] == hashlib.sha256(rows).hexdigest()
    assert site.in_pod("web", "echo $PASSWORD") == "kept"


def test_a_new_pod_with_a_claim_reaches_the_restored_service(site: Site) -> None:
    answer = site.in_pod("client", "wget -qO /data/answer http://web/machines && cat /data/answer")
    assert answer.split() == ["x86_64", "aarch64"]


def test_seccomp_refuses_a_call_that_a_pod_without_a_profile_may_make(site: Site) -> None:
    script = "unshare -U echo allowed 2>&1 || true"
    assert site.in_pod("client", script) == "allowed"
    assert "Operation not permitted" in site.in_pod("web", script)
    assert site.in_pod("web", "grep Seccomp: /proc/1/status").split() == ["Seccomp:", "2"]


def test_the_guest_makes_backups_of_its_own(site: Site) -> None:
    site.in_pod("web", "grep aarch64 /data/machines")
    site.guest.run("qd backup now")
    restic = "restic -r /media/backups/volumes -p /media/secret"
    site.guest.run(f"{restic} restore latest --tag claim=default/data-web-0 --target files")
    assert site.guest.run("find files -name machines | xargs cat").split() == ["x86_64", "aarch64"]


def test_the_doctor_says_how_to_enable_the_control_group_for_memory(site: Site) -> None:
    assert "cgroup_enable=memory" in site.guest.ask("COLUMNS=400 qd doctor").stdout


def test_a_memory_limit_holds_without_the_control_group(site: Site) -> None:
    _create(site, _GREEDY)
    reason = "-o=jsonpath={.status.containerStatuses[0].state.terminated.reason}"
    assert eventually(lambda: site.kubectl("get", "pod/greedy", reason).stdout, "the pod ends") == "OOMKilled"
