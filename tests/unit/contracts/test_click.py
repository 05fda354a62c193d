"""The undocumented function of click that ``qd completion`` depends on."""

from __future__ import annotations

import click
import pytest
from click.shell_completion import get_completion_class


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_the_completion_class_of_a_shell_writes_its_script(shell: str) -> None:
    script = get_completion_class(shell)(click.Group(), {}, "qd", "_QD_COMPLETE").source()
    assert f"_QD_COMPLETE={shell}_complete" in script
    assert "_qd_completion" in script
