"""The playbook's decisions with the real Ansible. Each host is a folder, and its ``qd`` only records its calls."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.support import REPOSITORY
from tests.unit.local.support import script

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.needs("ansible-playbook", "ansible-core")]

SECRET = "abcdef.the-secret-part"
_QD = f"""
name=$(sed -n 's/^name: //p' "$HOST/quarterdeck.yaml" 2>/dev/null | tr -d "'")
create() {{ mkdir -p "$HOST/data"; echo "{{\\"name\\": \\"$name\\"}}" >"$HOST/data/machine.json"; }}
case "$*" in
*"token create"*) [ -e "$2/machine.json" ] || {{ echo no cluster here >&2; exit 2; }}
  echo "qd join 192.0.2.1 --token {SECRET}";;
join*) [ "$(cat)" = {SECRET} ] || [ "$QD_JOIN_TOKEN" ] || exit 2; create; echo "join $name" >>"$HOST/../calls";;
*) if [ -e "$HOST/data/machine.json" ]; then echo settings are unchanged >&2
   else create; echo "found $name" >>"$HOST/../calls"; echo "qd join 192.0.2.1 --token {SECRET}"; fi;;
esac
"""


class Site:
    def __init__(self, folder: Path, *hosts: str) -> None:
        self.folder, self.output = folder, ""
        self.hosts: dict[str, dict[str, Any]] = {}
        for host in hosts:
            (own := folder / host).mkdir()
            self.hosts[host] = {
                "ansible_connection": "local", "ansible_python_interpreter": "/usr/bin/python3", "own": str(own),
                "qd_program": script(folder / "qd", _QD), "qd_settings": {"data-dir": f"{own}/data"},
            }  # fmt: skip

    def give_data(self, host: str, name: str) -> None:
        (self.folder / host / "data").mkdir()
        (self.folder / host / "data/machine.json").write_text(json.dumps({"name": name}))

    def switch_off(self, host: str) -> None:
        ssh = script(self.folder / "ssh", "echo no route to host >&2; exit 255")
        self.hosts[host] |= {"ansible_connection": "ssh", "ansible_ssh_executable": ssh}

    def play(self, *options: str) -> tuple[bool, list[str]]:
        """Return whether the playbook succeeded, and which machines it has founded or joined."""
        text = (REPOSITORY / "deploy/playbook.yml").read_text()
        text = text.replace("dest: /etc/quarterdeck.yaml", 'dest: "{{ own }}/quarterdeck.yaml"')
        text = text.replace("  serial: 1\n", '  serial: 1\n  environment: {HOST: "{{ own }}"}\n')
        (self.folder / "playbook.yml").write_text(text.replace("/etc/systemd/system", str(self.folder)))
        (self.folder / "hosts.json").write_text(json.dumps({"quarterdeck": {"hosts": self.hosts}}))
        (calls := self.folder / "calls").write_text("")
        scratch = dict.fromkeys(("ANSIBLE_HOME", "ANSIBLE_REMOTE_TEMP"), str(self.folder / "ansible"))
        done = subprocess.run(
            ["ansible-playbook", "-i", "hosts.json", "playbook.yml", *options], cwd=self.folder, check=False, text=True,
            env={**os.environ, "LC_ALL": "C.UTF-8", **scratch}, stdin=subprocess.DEVNULL, capture_output=True,
        )  # fmt: skip
        self.output = done.stdout + done.stderr
        return done.returncode == 0, calls.read_text().splitlines()


@pytest.mark.parametrize("options", [[], ["--limit=m1"], ["--limit=m1,m2"], ["--limit=m2"], ["--limit=m1", "--check"]])
def test_a_reinstalled_first_host_founds_no_second_cluster(tmp_path: Path, options: list[str]) -> None:
    site = Site(tmp_path, "m1", "m2", "m3")
    site.give_data("m3", "m3")
    assert site.play(*options) == (False, []), site.output
    assert "another one has: m3" in site.output or "no cluster here" in site.output


def test_the_state_of_an_agent_prevents_a_new_cluster_but_an_empty_disk_does_not(tmp_path: Path) -> None:
    site = Site(tmp_path, "m1", "m2")
    (tmp_path / "m2/data/node").mkdir(parents=True)
    (state := tmp_path / "m2/data/node/format.json").touch()
    assert site.play("--limit=m1") == (False, []), site.output
    assert "qd server --restore" in site.output
    state.unlink()
    assert site.play("--limit=m1") == (True, ["found m1"]), site.output


def test_no_cluster_is_founded_while_a_host_is_unreachable_or_has_only_the_service(tmp_path: Path) -> None:
    site = Site(tmp_path, "m1", "m2")
    (unit := tmp_path / "quarterdeck.service").touch()
    assert site.play("--limit=m1") == (False, []), site.output
    unit.unlink()
    site.switch_off("m2")
    assert site.play("--limit=m1") == (False, []), site.output
    assert "no route to host" in site.output


def test_a_cluster_grows_host_by_host_although_another_host_is_unreachable(tmp_path: Path) -> None:
    site = Site(tmp_path, "m1", "m2", "m3")
    assert site.play("--limit=m1") == (True, ["found m1"]), site.output
    site.switch_off("m3")
    assert site.play("--limit=m2") == (True, ["join m2"]), site.output


def test_check_mode_passes_before_hosts_have_joined(tmp_path: Path) -> None:
    site = Site(tmp_path, "m1", "m2")
    assert site.play("--check") == (True, []), site.output


def test_addresses_become_names_and_no_token_is_logged(tmp_path: Path) -> None:
    site = Site(tmp_path, "192.0.2.1", "2001:db8::2", "Web_3.example.org")
    assert site.play("-vvv") == (True, ["found 192-0-2-1", "join 2001-db8--2", "join web-3"]), site.output
    assert SECRET not in site.output


def test_a_machine_keeps_its_name(tmp_path: Path) -> None:
    """Older releases of Ansible shorten an address to its first number."""
    site = Site(tmp_path, "192.0.2.1")
    site.give_data("192.0.2.1", "192")
    assert site.play() == (True, []), site.output
    assert "name: '192'" in (tmp_path / "192.0.2.1/quarterdeck.yaml").read_text()


def test_two_hosts_with_one_name_are_refused(tmp_path: Path) -> None:
    site = Site(tmp_path, "192.0.2.1", "192-0-2-1.example.org")
    assert site.play() == (False, []), site.output
    assert "would have the same name" in site.output
