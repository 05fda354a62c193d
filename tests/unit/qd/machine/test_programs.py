"""The checks of a machine's programs before a restart."""

from __future__ import annotations

import pytest

from controlplane.base.errors import ConfigError
from controlplane.qd.machine.programs import try_programs
from controlplane.qd.machine.settings import MachineSettings

KEYS = """
apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources: [{resources: [secret], providers: [identity: {}]}]
"""


async def test_a_file_of_keys_that_the_replica_would_refuse_is_found_before_a_restart(tmp_path):
    (tmp_path / "keys.yaml").write_text(KEYS)
    machine = MachineSettings("m1", "127.0.0.1", replica_args=("--encryption-provider-config=keys.yaml",))
    with pytest.raises(ConfigError, match=r"keys.yaml, line 4.*did you mean 'secrets'.*Nothing was changed"):
        await try_programs(tmp_path, machine)
