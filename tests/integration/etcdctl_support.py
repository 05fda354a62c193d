"""Helpers that ``test_etcdctl`` shares with other test files."""

from __future__ import annotations

import asyncio
import os
import re
from dataclasses import dataclass

from tests.conftest import find_program

#: A limit that only detects hangs, because the machine may be busy. etcdctl itself gives up after 2 s without a
#: connection, and after 5 s without an answer.
PATIENCE_S = 60.0
_PATIENT = ("--dial-timeout=60s", "--command-timeout=60s", "--keepalive-timeout=60s")


@dataclass
class Answer:
    """The output of a command."""

    code: int
    out: str
    err: str


class Etcdctl:
    """Runs etcdctl for one endpoint."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("ETCD")}
        self._environment["ETCDCTL_API"] = "3"

    async def start(self, *arguments: str) -> asyncio.subprocess.Process:
        """Start a command that runs until it is stopped."""
        program = find_program("etcdctl")
        assert program is not None
        return await asyncio.create_subprocess_exec(
            program,
            f"--endpoints={self.endpoint}",
            *_PATIENT,
            *arguments,
            env=self._environment,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )

    async def run(self, *arguments: str, stdin: str = "", timeout_s: float = PATIENCE_S) -> Answer:
        """Run a command to its end."""
        process = await self.start(*arguments)
        out, err = await asyncio.wait_for(process.communicate(stdin.encode()), timeout_s)
        assert process.returncode is not None
        return Answer(process.returncode, out.decode(), err.decode())

    async def ok(self, *arguments: str, stdin: str = "", timeout_s: float = PATIENCE_S) -> str:
        """Run a command that must succeed, and return its output."""
        answer = await self.run(*arguments, stdin=stdin, timeout_s=timeout_s)
        assert answer.code == 0, f"{arguments}: {answer}"
        return answer.out

    async def fails(self, *arguments: str) -> str:
        """Run a command that must fail, and return the last line of its error output."""
        answer = await self.run(*arguments)
        assert answer.code != 0, f"{arguments}: {answer}"
        return answer.err.strip().splitlines()[-1]


async def lines(process: asyncio.subprocess.Process, count: int) -> list[str]:
    """Return the next lines that a running command prints."""
    assert process.stdout is not None
    stdout = process.stdout
    return [(await asyncio.wait_for(stdout.readline(), PATIENCE_S)).decode().rstrip("\n") for _ in range(count)]


async def stopped(process: asyncio.subprocess.Process) -> None:
    """End a running command."""
    if process.returncode is None:
        process.terminate()
    await process.communicate()


def comparable(text: str, endpoint: str) -> str:
    """The text without values that may differ between two clusters."""
    text = re.sub(r'"(cluster_id|member_id|raft_term)":\d+', r'"\1":0', text)
    text = re.sub(r'"(ClusterID|MemberID|RaftTerm|ID)" : \d+', r'"\1" : 0', text)
    # etcdctl's own retry log contains times and targets
    text = re.sub(r'^\{"level":"warn".*\n?', "", text, flags=re.MULTILINE)
    return text.replace(endpoint, "ENDPOINT")


#: The test that runs each command: in this file, or in the file named.
COVERED = {
    "alarm disarm": "test_a_full_store_is_shown_and_disarmed",
    "alarm list": "test_a_full_store_is_shown_and_disarmed",
    "auth disable": "test_etcdctl_auth.py",
    "auth enable": "test_etcdctl_auth.py",
    "check datascale": "test_check_datascale_finds_the_servers_memory_on_its_client_port",
    "check perf": "test_check_perf_runs_to_its_verdict",
    "compaction": "SCRIPT",
    "completion bash": "test_what_needs_no_server_or_an_etcds_own_says_so",
    "completion fish": "test_what_needs_no_server_or_an_etcds_own_says_so",
    "completion powershell": "test_what_needs_no_server_or_an_etcds_own_says_so",
    "completion zsh": "test_what_needs_no_server_or_an_etcds_own_says_so",
    "defrag": "SCRIPT",
    "del": "SCRIPT",
    "elect": "test_elect_leads_and_is_observed",
    "endpoint hashkv": "test_endpoint_status_health_and_hash",
    "endpoint health": "test_endpoint_status_health_and_hash",
    "endpoint status": "test_endpoint_status_health_and_hash",
    "get": "SCRIPT",
    "help": "test_what_needs_no_server_or_an_etcds_own_says_so",
    "lease grant": "SCRIPT",
    "lease keep-alive": "SCRIPT",
    "lease list": "test_a_lease_is_kept_alive_listed_and_revoked_with_its_keys",
    "lease revoke": "SCRIPT",
    "lease timetolive": "SCRIPT",
    "lock": "test_lock_runs_a_command_alone",
    "make-mirror": "test_a_mirror_in_a_real_etcd_follows_us",
    "member add": "test_a_member_is_added_updated_promoted_and_removed",
    "member list": "test_member_list_is_a_table_of_started_members",
    "member promote": "test_a_member_is_added_updated_promoted_and_removed",
    "member remove": "test_a_member_is_added_updated_promoted_and_removed",
    "member update": "test_a_member_is_added_updated_promoted_and_removed",
    "migrate": "test_what_needs_no_server_or_an_etcds_own_says_so",
    "move-leader": "test_move_leader_is_for_the_leader_and_to_a_member",
    "put": "SCRIPT",
    "role add": "test_etcdctl_auth.py",
    "role delete": "test_etcdctl_auth.py",
    "role get": "test_etcdctl_auth.py",
    "role grant-permission": "test_etcdctl_auth.py",
    "role list": "test_etcdctl_auth.py",
    "role revoke-permission": "test_etcdctl_auth.py",
    "snapshot restore": "test_backup.py",
    "snapshot save": "test_backup.py",
    "snapshot status": "test_backup.py",
    "txn": "SCRIPT",
    "user add": "test_etcdctl_auth.py",
    "user delete": "test_etcdctl_auth.py",
    "user get": "test_etcdctl_auth.py",
    "user grant-role": "test_etcdctl_auth.py",
    "user list": "test_etcdctl_auth.py",
    "user passwd": "test_etcdctl_auth.py",
    "user revoke-role": "test_etcdctl_auth.py",
    "version": "test_what_needs_no_server_or_an_etcds_own_says_so",
    "watch": "test_watch_follows_a_prefix_from_a_revision",
}
