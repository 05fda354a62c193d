"""Prints click's shell completion scripts for bash, zsh and fish."""

from __future__ import annotations

import click
from click.shell_completion import get_completion_class

__all__ = ["completion"]

#: The places in click's scripts that name the completed program, with their replacements for both names of the program.
_BOTH_NAMES = {
    "bash": [("-F _qd_completion qd", "-F _qd_completion qd quarterdeck")],
    "zsh": [
        ("#compdef qd", "#compdef qd quarterdeck"),
        ("compdef _qd_completion qd", "compdef _qd_completion qd quarterdeck"),
    ],
    "fish": [("--command qd ", "--command qd --command quarterdeck ")],
}


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print the completion script for SHELL, for qd and quarterdeck.

    \b
    Bash: qd completion bash > ~/.local/share/bash-completion/completions/qd
          and a link to it there, named quarterdeck; or, in ~/.bashrc: source <(qd completion bash)
    Zsh:  qd completion zsh > a folder of $fpath, as _qd
    Fish: qd completion fish > ~/.config/fish/completions/qd.fish
    """
    from controlplane.qd.cli.main import cli

    maker = get_completion_class(shell)
    assert maker is not None  # click itself defines the choice of shells
    script = maker(cli, {}, "qd", "_QD_COMPLETE").source()
    for registered, both in _BOTH_NAMES[shell]:
        assert registered in script
        script = script.replace(registered, both)
    click.echo(script)
