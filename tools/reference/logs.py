"""The list of log messages, from the logging calls in the source."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import raftq
from reference.page import codes, escaped, table, with_generated

LEVELS = {"critical": "Errors", "error": "Errors", "exception": "Errors", "warning": "Warnings", "info": "Information"}

SHARED_WITH_CHECK = {
    "jobs/coalescing_rules.py": "own_queue_advice",
    "jobs/core/startup.py": ".*",
    "jobs/worker_plan.py": "findings",
}
"""By module, a pattern for the functions that word a warning for both a worker and `--check`."""


def _texts(node: ast.expr) -> list[str]:
    """The texts that a message argument can be. `...` stands for what varies."""
    match node:
        case ast.Constant(value=str(text)):
            return [re.sub(r"%[.\d]*[sdrfg]", "...", text)]
        case ast.IfExp():
            return _texts(node.body) + _texts(node.orelse)
        case ast.JoinedStr():
            return ["".join(_texts(part)[0] for part in node.values)]
    return ["..."]


def _messages(source: str) -> Iterator[tuple[str, str, list[str]]]:
    """The heading, text and fields of each logging call in a module."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Call(func=ast.Attribute(value=logger, attr=level), args=[message, *_]) if (
                level in LEVELS and ast.unparse(logger).endswith(("log", "logger"))
            ):
                fields = [each.arg for each in node.keywords if each.arg and each.arg not in {"exc_info", "extra"}]
                yield from ((LEVELS[level], text, fields) for text in _texts(message) if text != "...")


def _shared_warnings(source: str, pattern: str) -> Iterator[str]:
    """The formatted texts that these functions return, yield or assign to `text`."""
    for function in ast.walk(ast.parse(source)):
        if isinstance(function, ast.FunctionDef) and re.fullmatch(pattern, function.name):
            for node in ast.walk(function):
                match node:
                    case (
                        ast.Assign(targets=[ast.Name(id="text")], value=ast.JoinedStr() as text)
                        | ast.Return(value=ast.JoinedStr() as text)
                        | ast.Yield(value=ast.JoinedStr() as text)
                    ):
                        yield from _texts(text)


def render(current: str) -> str:
    """The page."""
    root = Path(raftq.__file__).parent
    found: dict[str, dict[tuple[str, str], set[str]]] = {heading: {} for heading in LEVELS.values()}
    for path in root.rglob("*.py"):
        top, *below = path.relative_to(root).parts
        is_nested = top in {"base", "broker", "copies", "log"} or below[:1] in (["calls"], ["launcher"])
        package = below[0] if is_nested else top
        if package not in {"sim", "bench"}:
            for heading, text, fields in _messages(path.read_text(encoding="utf-8")):
                found[heading].setdefault((package, text), set()).update(fields)
    for module, pattern in SHARED_WITH_CHECK.items():
        for text in _shared_warnings((root / module).read_text(encoding="utf-8"), pattern):
            found["Warnings"]["jobs", text] = set()
    blocks = []
    for heading, messages in found.items():
        rows = [(part, escaped(text), codes(sorted(fields))) for (part, text), fields in sorted(messages.items())]
        blocks += [f"## {heading}", table(("component", "message", "fields"), rows)]
    return with_generated(current, blocks)
