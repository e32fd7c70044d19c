"""Handles plain option values without typer: it converts them, and names their types in --help.

Recent versions of typer convert every value with pydantic, which takes longer to import than typer
itself. Simple, valid values are converted here. All others, and so all usage errors, are left to typer.

Those versions would also show Python's types, such as `<str>`, in place of placeholders such as TEXT and INTEGER.
"""

import re
from collections.abc import Callable
from inspect import signature
from types import NoneType, UnionType
from typing import Any, Final, Union, get_args, get_origin

import typer
from typer.core import TyperGroup

_WORDS: Final = {"str": "TEXT", "int": "INTEGER", "float": "NUMBER"}

_DIGITS_MAX = 18


def make_plain(parameter: Any) -> None:
    """Show nothing after a switch, and a word such as TEXT after other parameters."""
    for method in ("display_type", "display_type_rich"):
        if hasattr(parameter, method):
            setattr(parameter, method, _plain(parameter, getattr(parameter, method)))


def _plain(parameter: Any, display: Callable[[Any], str | None]) -> Callable[[Any], str]:
    def plain(ctx: Any) -> str:
        if getattr(parameter, "is_flag", False):
            return ""
        return re.sub(r"<(.*?)(?: range)?>", _word, display(ctx) or "")

    return plain


def _word(match: re.Match[str]) -> str:
    """Return the placeholder for one type name. A list of choices stays as it is."""
    return match[1] if "|" in match[1] else _WORDS.get(match[1], match[1].upper())


class CommandGroup(TyperGroup):
    """A group of commands whose --help needs no conversion."""

    def list_commands(self, ctx: Any) -> list[str]:  # noqa: ARG002
        """The names, without building the commands."""
        return list(self.commands)

    def get_help_option(self, ctx: Any) -> Any:
        return default_to_false(super().get_help_option(ctx))

    def format_help(self, ctx: Any, formatter: Any) -> None:
        for parameter in self.get_params(ctx):
            make_plain(parameter)
        super().format_help(ctx, formatter)


def default_to_false(flag: Any) -> Any:
    """Give the --help flag the default False. Typer's default is None, which it would convert with pydantic."""
    if flag is not None:
        flag.default = False
    return flag


def add_shortcuts(command: Any) -> None:
    """Let each parameter of a built command try `convert` first."""
    declared = signature(command.callback).parameters
    for parameter in command.params:
        annotation = declared[parameter.name].annotation
        if len(getattr(annotation, "__metadata__", ())) == 1:
            parameter.process_value = _shortcut(parameter, *get_args(annotation))


def _shortcut(parameter: Any, kind: Any, settings: Any) -> Callable[[Any, Any], Any]:
    process_value = parameter.process_value
    if get_origin(kind) in {Union, UnionType}:
        [kind] = (each for each in get_args(kind) if each is not NoneType)

    def process(context: Any, value: Any) -> Any:
        if parameter.required and value in (None, (), []):
            return process_value(context, value)
        try:
            converted = convert(value, kind, settings)
        except ValueError, typer.BadParameter:
            return process_value(context, value)
        if parameter.callback is None:
            return converted
        return parameter.callback(context, parameter, converted)

    return process


def convert(value: Any, kind: Any, settings: Any) -> Any:
    """Convert an option's value to the type `kind`, if the value is simple and valid.

    Raises: ValueError or typer.BadParameter for a value that typer has to convert or refuse.
    """
    if value is None:
        return None
    if get_origin(kind) is list and isinstance(value, (list, tuple)):
        [item] = get_args(kind)
        return [convert(each, item, settings) for each in value]
    if settings.parser is not None:
        return settings.parser(value)
    if kind in {str, bool} and type(value) is kind:
        return value
    text = str(value)
    if kind is int and text.isascii() and text.isdigit() and len(text) <= _DIGITS_MAX:
        number = int(text)
        is_too_low = settings.min is not None and number < settings.min
        is_too_high = settings.max is not None and number > settings.max
        if not (is_too_low or is_too_high):
            return number
    raise ValueError(value)
