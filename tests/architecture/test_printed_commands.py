"""A command in a message gets its names from `raftq.base.text.shell_commands`, never from a format string."""

import ast
import re
from pathlib import Path

SOURCE = Path(__file__).parents[2] / "raftq"
_BEFORE_NAME = re.compile(r"raftq (mirror|(queue|dead|job|user|cluster|federation) [a-z-]+( create| remove)?) $")
_OWN_NAMES_ONLY = ("base/text/", "bench/", "spark/java.py", "spark/session.py", "checks/", "embedded/launcher/")
"""These may use `shlex`, which leaves line breaks and backticks in a word. They print no tenant's names."""


def names_in_format_strings(source):
    """Return the lines on which a value directly follows a command. There it could pass for an option."""
    return [
        text.lineno
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.JoinedStr)
        for text in node.values[:-1]
        if isinstance(text, ast.Constant) and _BEFORE_NAME.search(text.value)
    ]


def test_the_check_finds_a_planted_name():
    assert names_in_format_strings('f"run `raftq queue " f"delete {name}`"') == [1]


def test_no_command_is_put_together_by_hand():
    findings = []
    for path in SOURCE.rglob("*.py"):
        source, name = path.read_text("utf-8"), path.relative_to(SOURCE).as_posix()
        if "raftq " in source:
            findings += [f"{name}:{line}" for line in names_in_format_strings(source)]
        if re.search(r"shlex\.(quote|join)", source) and not name.startswith(_OWN_NAMES_ONLY):
            findings.append(name)
    assert not findings, " ".join(findings)
