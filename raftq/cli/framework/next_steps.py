"""Prints the steps that an operator should take after a restore, a standby's promotion or a recovery.

Each step is a sentence and a command to paste.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftq.base.text.commands import with_options
from raftq.cli.framework.output import print_text
from raftq.cli.framework.suggestions import connection_options

if TYPE_CHECKING:
    from raftq.copies.backup.next_steps import NextStep


def step_maps(steps: "Sequence[NextStep]", url: str) -> list[dict[str, str]]:
    """Return the steps for JSON output. Each command gets the options that reach the cluster."""
    options = connection_options(url)
    return [{"text": step.text, "command": with_options(step.command, options)} for step in steps]


def print_next_steps(steps: "Sequence[NextStep]", url: str) -> None:
    if steps:
        print_text("")
        print_text("next steps:")
    for number, step in enumerate(step_maps(steps, url), 1):
        print_text(f"{number}. {step['text']}")
        print_text(f"     {step['command']}")
