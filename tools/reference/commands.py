"""The command reference, from the help texts of `raftq`."""

import inspect
import re
from collections.abc import Iterator
from enum import Enum
from typing import Any

from typer.main import get_command

from raftq.cli.main import app
from reference.page import codes, escaped, table, with_generated

COMMON = ("--url", "--timeout", "--token-file", "--tls-ca", "--json")
"""Options that are described once. A command lists one in full only if its meaning differs."""


def commands(path: str = "raftq", command: Any = None) -> Iterator[tuple[str, Any]]:
    """All commands and groups by their full names, with those that the help folds away."""
    command = command or get_command(app)
    yield path, command
    for name, child in getattr(command, "commands", {}).items():
        yield from commands(f"{path} {name}", child)


def parameters(command: Any) -> list[Any]:
    """The visible arguments and options of a command."""
    return [each for each in command.params if not each.hidden]


def spelling(parameter: Any) -> str:
    """How an argument or option is written."""
    if parameter.param_type_name == "argument":
        return str(parameter.metavar or parameter.name.upper())
    names = ", ".join([*parameter.opts, *parameter.secondary_opts])
    if parameter.is_flag:
        return names
    return f"{names} {(parameter.metavar or 'VALUE').replace('|', '/')}"


def described(parameter: Any) -> tuple[str, str]:
    """The help text of a parameter, and its default."""
    text, _, written = re.sub(r"\s+", " ", parameter.help or "").partition(" [default: ")
    default = parameter.default.value if isinstance(parameter.default, Enum) else parameter.default
    if parameter.required:
        shown = "required"
    elif written or isinstance(parameter.show_default, str):
        shown = escaped(written.removesuffix("]") or parameter.show_default)
    elif default is None or default is False or default in ("", [], ()):
        shown = ""
    elif default is True:
        shown = "on"
    else:
        shown = f"`{default:g}`" if isinstance(default, float) else f"`{default}`"
    return escaped(text), shown


def row(parameter: Any) -> tuple[str, str, str]:
    """One line of a table of options."""
    text, default = described(parameter)
    variable = f" Variable: `{parameter.envvar}`." if parameter.envvar else ""
    return f"`{spelling(parameter)}`", default, text + variable


def help_text(command: Any) -> str:
    """The description of a command, with its examples."""
    parts = inspect.cleandoc(command.help or "").split("```")
    return "```".join(part if at % 2 else escaped(part) for at, part in enumerate(parts))


def render(current: str) -> str:
    """The page."""
    tree = dict(commands())
    headings = ("option", "default", "meaning")
    common = {row(each): each.opts[0] for each in parameters(tree["raftq queue list"]) if each.opts[0] in COMMON}
    contents = [
        (f"[`{path}`](#{path.replace(' ', '-')})", help_text(command).partition("\n\n")[0])
        for path, command in tree.items()
        if path.count(" ") == 1
    ]
    blocks = [help_text(tree.pop("raftq")), table(("command", "purpose"), contents)]
    blocks += ["## Common options", table(headings, common)]
    for path, command in tree.items():
        rows = [row(each) for each in parameters(command)]
        shared = [common[each] for each in rows if each in common]
        blocks += [
            f"{'#' * len(path.split())} {path}",
            help_text(command),
            table(headings, (each for each in rows if each not in common)),
            f"Also takes {codes(shared)}." if shared else "",
        ]
    return with_generated(current, blocks)
