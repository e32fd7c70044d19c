"""The house rules that no linter knows, as functions from source text to findings.

Rules: a function here takes the text of a module and gives back findings, each a line number and a
sentence that says what to do instead. It reads no files, so that every rule can be shown to fail
on a small sample. Which files a rule applies to is decided in `test_style.py`.
"""

import ast
import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import NamedTuple

from raftq.base.reserved_names import DECLARED

MAX_FUNCTION_LINES = 80

BANNED_FOLDERS = frozenset({"utils", "util", "common", "helpers", "helper", "misc", "manager"})

# Built from halves, so that this file does not hold what it looks for.
LEFT_OVER_MARKS = ("TO" + "DO", "FIX" + "ME", "XX" + "X", "HA" + "CK")
MACHINE_PATHS = ("/wo" + "rk/", "/ro" + "ot/", "/ho" + "me/", "/Us" + "ers/")

LEVEL_VALUE = re.compile(
    r"((^|\.)_?|feature_|supported_)level$|(active_level|required_level|level_of)\(.*\)$"
    r"|'(\w*feature_)?level'(, \d+)?[\])]$"
)

BARE_CLASS_NAMES = frozenset({"Run", "Page", "Line", "Room", "Held"})

RESERVED_STARTS = tuple(each.text for each in DECLARED if each.text.startswith(("raftq", "aws:", "kombu")))
RESERVED_LITERAL = re.compile(rf"""["'](?:label:)?({"|".join(map(re.escape, RESERVED_STARTS))})(?:(?<=[-:])|["'])""")

BANNED_CALLS = {
    "time": "the clock port (raftq.base.env)",
    "datetime.datetime.now": "the clock port (raftq.base.env)",
    "datetime.datetime.utcnow": "the clock port (raftq.base.env)",
    "datetime.datetime.today": "the clock port (raftq.base.env)",
    "datetime.date.today": "the clock port (raftq.base.env)",
    "random": "the entropy port (raftq.base.env)",
    "secrets": "the entropy port (raftq.base.env)",
    "uuid": "the entropy port (raftq.base.env)",
    "os": "the disk port (raftq.base.env), or the entropy port for urandom",
    "tempfile": "the disk port (raftq.base.env)",
    "shutil": "the disk port (raftq.base.env)",
    "open": "the disk port (raftq.base.env)",
    "io.open": "the disk port (raftq.base.env)",
    "socket": "the network port (raftq.base.env)",
    "threading": "the event loop; threads live in raftq.base.env",
    "concurrent": "the event loop; threads live in raftq.base.env",
    "multiprocessing": "the event loop; processes are started by raftq.cli",
    "subprocess": "the event loop; processes are started by raftq.cli",
    "signal": "a stop method that the command line calls",
    "asyncio.wait_for": "`async with asyncio.timeout(...)`",
    "asyncio.wait": "asyncio.gather, or futures that are awaited in order: it iterates a set",
    "asyncio.TaskGroup": "raftq.base.task_groups.together: a TaskGroup cancels in the order of a set",
    "asyncio.as_completed": "futures that are awaited in order: it iterates a set",
    "asyncio.open_connection": "the network port (raftq.base.env)",
    "asyncio.start_server": "the network port (raftq.base.env)",
    "asyncio.open_unix_connection": "the network port (raftq.base.env)",
    "asyncio.start_unix_server": "the network port (raftq.base.env)",
    "asyncio.create_subprocess_exec": "the event loop; processes are started by raftq.cli",
    "asyncio.create_subprocess_shell": "the event loop; processes are started by raftq.cli",
    "asyncio.to_thread": "the disk port (raftq.base.env), which owns the only threads",
}
"""Dotted names that are refused outside raftq/base/env, with everything below them, and what to use."""

BANNED_METHODS = {
    "create_connection": "the network port (raftq.base.env)",
    "create_server": "the network port (raftq.base.env)",
    "create_unix_connection": "the network port (raftq.base.env)",
    "create_unix_server": "the network port (raftq.base.env)",
    "create_datagram_endpoint": "the network port (raftq.base.env)",
    "run_in_executor": "the disk port (raftq.base.env), which owns the only threads",
    "add_signal_handler": "a stop method that the command line calls",
}
"""Methods of the event loop: refused by name, whatever they are called on."""


class Finding(NamedTuple):
    line: int
    text: str


@lru_cache(maxsize=1)
def tree_of(source: str) -> ast.Module:
    """Parsing takes longer than any rule, so the rules that run in turn on a file share it."""
    return ast.parse(source)


@lru_cache(maxsize=1)
def nodes_of(source: str) -> list[ast.AST]:
    return list(ast.walk(tree_of(source)))


def statements_in(node: ast.AST) -> Iterator[ast.AST]:
    """All statements below a node. Expressions, which make up most of a tree, are not visited."""
    for field in ("body", "orelse", "handlers", "finalbody", "cases"):
        for child in getattr(node, field, ()):
            yield child
            yield from statements_in(child)


@lru_cache(maxsize=1)
def functions_of(source: str) -> list[ast.FunctionDef | ast.AsyncFunctionDef]:
    kinds = ast.FunctionDef | ast.AsyncFunctionDef
    return [node for node in statements_in(tree_of(source)) if isinstance(node, kinds)]


def lines_with(source: str, *words: str) -> Iterator[tuple[int, str]]:
    """The numbered lines that contain one of the words. Finding them is faster than any pattern."""
    if any(word in source for word in words):
        for number, line in enumerate(source.splitlines(), 1):
            if any(word in line for word in words):
                yield number, line


def functions_are_short(source: str) -> Iterator[Finding]:
    for node in functions_of(source):
        count = (node.end_lineno or node.lineno) - node.lineno + 1
        if count > MAX_FUNCTION_LINES:
            yield Finding(node.lineno, f"{node.name} has {count} lines: split it; aim for 70")


def no_bare_levels(source: str) -> Iterator[Finding]:
    """A feature level is a value named `level` or `*feature_level`, or read under that key."""

    def is_level(node: ast.expr) -> bool:
        if isinstance(node, ast.BoolOp):
            return any(map(is_level, node.values))
        if isinstance(node, ast.NamedExpr):
            return is_level(node.target) or is_level(node.value)
        return LEVEL_VALUE.search(ast.unparse(node)) is not None

    def is_constant(node: ast.expr) -> bool:
        if isinstance(node, ast.Tuple | ast.List | ast.Set):
            return any(map(is_constant, node.elts))
        name = ast.unparse(node).rpartition(".")[2]
        return name.isdigit() or (name.isupper() and name not in {"FEATURE_LEVEL", "LOWEST_LIVE_LEVEL"})

    if "level" not in source:
        return
    for node in nodes_of(source):
        if isinstance(node, ast.Compare):
            operands = [node.left, *node.comparators]
            if any(map(is_level, operands)) and any(map(is_constant, operands)):
                yield Finding(node.lineno, f"{ast.unparse(node)}: test a rule of raftq/base/levels.py")


def has_docstring(source: str) -> Iterator[Finding]:
    if not ast.get_docstring(tree_of(source)):
        yield Finding(1, "no module docstring: say what it is, its rules, what it must not know")


def docstrings_say_what_it_does(source: str) -> Iterator[Finding]:
    for number, _ in lines_with(source, '"""Raises', '"""Apply rule '):
        yield Finding(number, "say first what it does, or delete the docstring")


def no_bare_class_names(source: str) -> Iterator[Finding]:
    for node in statements_in(tree_of(source)):
        if isinstance(node, ast.ClassDef) and node.name.lstrip("_") in BARE_CLASS_NAMES:
            yield Finding(node.lineno, f"{node.name} has several meanings: say which this is")


def no_own_reserved_names(source: str) -> Iterator[Finding]:
    """Spark's temporary files and the names of threads and clients begin with `raftq-` too, hence the list."""
    for number, line in lines_with(source, *RESERVED_STARTS):
        if found := RESERVED_LITERAL.search(line):
            yield Finding(number, f"import {found[1]} from raftq.base.reserved_names")


def no_left_over_marks(source: str) -> Iterator[Finding]:
    marks = re.compile(rf"\b({'|'.join(LEFT_OVER_MARKS)})\b")
    for number, line in lines_with(source, *LEFT_OVER_MARKS):
        if found := marks.search(line):
            yield Finding(number, f"{found[0]}: do it now, or write an issue and say why not now")


def no_machine_paths(source: str) -> Iterator[Finding]:
    absolute = re.compile(rf"(?<![\w.])({'|'.join(MACHINE_PATHS)})")
    for number, line in lines_with(source, *MACHINE_PATHS):
        if found := absolute.search(line):
            yield Finding(number, f"{found[0]}: a path of one machine; use a relative one")


def no_vague_failures(source: str) -> Iterator[Finding]:
    """Every checker raises the same type, so the type alone lets an unrelated failure pass a test."""
    vague = re.compile(r"\s*with pytest\.raises\((Exception|BaseException|\w*Violat\w+|SimulationError)\):")
    for number, line in lines_with(source, "pytest.raises"):
        if found := vague.match(line):
            yield Finding(number, f"any {found[1]} passes: name the expected one with `match`")


def no_own_waiting(source: str) -> Iterator[Finding]:
    """A loop that only sleeps until a parameter of its function, when called, returns true."""
    if "sleep(" not in source:
        return
    for function in functions_of(source):
        parameters = {parameter.arg for parameter in function.args.args}
        for loop in statements_in(function):
            if isinstance(loop, ast.While) and only_polls(loop, parameters):
                yield Finding(loop.lineno, "a condition is polled by hand: use tests/support/waiting.py")


def only_polls(loop: ast.While, conditions: set[str]) -> bool:
    called = {ast.unparse(node.func) for node in ast.walk(loop.test) if isinstance(node, ast.Call)}
    if not called & conditions:
        return False
    steps = [ast.unparse(step) for step in loop.body if not isinstance(step, ast.Assert)]
    return len(steps) == 1 and "sleep(" in steps[0]


def imported_names(nodes: Iterable[ast.AST]) -> dict[str, str]:
    """What each imported local name stands for, as a dotted name."""
    names: dict[str, str] = {}
    for node in nodes:
        if isinstance(node, ast.Import):
            for alias in node.names:
                local = alias.asname or alias.name.partition(".")[0]
                names[local] = alias.name if alias.asname else local
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            for alias in node.names:
                names[alias.asname or alias.name] = f"{node.module}.{alias.name}"
    return names


def dotted_name(node: ast.expr, names: dict[str, str]) -> str:
    """The dotted name of an expression, or nothing if it does not start at an import."""
    parts: list[str] = []
    while isinstance(node, ast.Attribute):
        parts.append(node.attr)
        node = node.value
    if not isinstance(node, ast.Name):
        return ""
    start = names.get(node.id, "open" if node.id == "open" else "")
    return ".".join([start, *reversed(parts)]) if start else ""


def replacement(name: str) -> str:
    parts = name.split(".")
    for length in range(1, len(parts) + 1):
        if found := BANNED_CALLS.get(".".join(parts[:length])):
            return found
    return ""


def no_outside_world(source: str) -> Iterator[Finding]:
    """Uses and imports of what only raftq/base/env may touch."""
    names = imported_names(nodes_of(source))
    seen: set[tuple[int, str]] = set()  # `time.monotonic` is a use of `time` too: one is enough.
    for node in nodes_of(source):
        found: list[str] = []
        if isinstance(node, ast.Import):
            found = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            found = [f"{node.module}.{alias.name}" for alias in node.names]
        elif isinstance(node, ast.Attribute):
            if better := BANNED_METHODS.get(node.attr):
                yield Finding(node.lineno, f".{node.attr}: use {better}")
            found = [dotted_name(node, names)]
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load):
            found = [dotted_name(node, names)]
        for name in found:
            better = replacement(name)
            if better and (node.lineno, better) not in seen:
                seen.add((node.lineno, better))
                yield Finding(node.lineno, f"{name}: use {better}")


SET_TYPES = frozenset({"set", "frozenset", "Set", "AbstractSet", "MutableSet", "FrozenSet"})
SET_OPERATORS = (ast.BitOr, ast.BitAnd, ast.Sub, ast.BitXor)
SET_METHODS = frozenset({"union", "intersection", "difference", "symmetric_difference"})
ORDER_SEEING_CALLS = frozenset({"list", "tuple", "iter", "enumerate", "zip", "map", "filter"})


def is_set_annotation(node: ast.expr | None) -> bool:
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return is_set_annotation(ast.parse(node.value, mode="eval").body)
    if isinstance(node, ast.BinOp):
        return is_set_annotation(node.left) or is_set_annotation(node.right)
    if isinstance(node, ast.Subscript):
        return is_set_annotation(node.value)
    if isinstance(node, ast.Attribute):
        return node.attr in SET_TYPES
    return isinstance(node, ast.Name) and node.id in SET_TYPES


class SetNames(NamedTuple):
    """Names that hold sets: variables of one function, and attributes anywhere in the module."""

    variables: frozenset[str]
    attributes: frozenset[str]

    def holds(self, node: ast.expr) -> bool:
        if isinstance(node, ast.Set | ast.SetComp):
            return True
        if isinstance(node, ast.Name):
            return node.id in self.variables
        if isinstance(node, ast.Attribute):
            return node.attr in self.attributes
        if isinstance(node, ast.BinOp) and isinstance(node.op, SET_OPERATORS):
            return self.holds(node.left) or self.holds(node.right)
        if isinstance(node, ast.Call):
            if isinstance(node.func, ast.Name):
                return node.func.id in {"set", "frozenset"}
            if isinstance(node.func, ast.Attribute) and node.func.attr in SET_METHODS:
                return self.holds(node.func.value)
        return False


def named_sets(tree: ast.AST, known: SetNames) -> SetNames:
    """`known`, and every name in `tree` that is annotated as a set or assigned one."""
    variables, attributes = set(known.variables), set(known.attributes)

    def note(target: ast.expr) -> None:
        if isinstance(target, ast.Name):
            variables.add(target.id)
        elif isinstance(target, ast.Attribute):
            attributes.add(target.attr)

    for node in ast.walk(tree):
        if isinstance(node, ast.AnnAssign) and is_set_annotation(node.annotation):
            note(node.target)
        elif isinstance(node, ast.arg) and is_set_annotation(node.annotation):
            variables.add(node.arg)
        elif isinstance(node, ast.Assign) and known.holds(node.value):
            for target in node.targets:
                note(target)
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef):
            for field in node.body:
                if isinstance(field, ast.AnnAssign) and is_set_annotation(field.annotation):
                    assert isinstance(field.target, ast.Name)
                    attributes.add(field.target.id)
    return SetNames(frozenset(variables), frozenset(attributes))


def order_seen_in(node: ast.AST) -> Iterator[ast.expr]:
    """The expressions whose order of iteration `node` lets the program see."""
    if isinstance(node, ast.For | ast.AsyncFor | ast.comprehension):
        yield node.iter
    elif isinstance(node, ast.Starred):
        yield node.value
    elif isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
        if node.func.id in ORDER_SEEING_CALLS:
            yield from node.args
    elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
        if node.func.attr == "join":
            yield from node.args
        elif node.func.attr == "pop" and not node.args:
            yield node.func.value


def no_set_iteration(source: str) -> Iterator[Finding]:
    """Replicas iterate a set in different orders, so a machine must not let its order be seen."""
    tree = tree_of(source)
    nothing = SetNames(frozenset(), frozenset())
    everywhere = SetNames(frozenset(), named_sets(tree, nothing).attributes)
    functions = [n for n in nodes_of(source) if isinstance(n, ast.FunctionDef | ast.Lambda)]
    found: dict[tuple[int, int], Finding] = {}
    for scope in [tree, *functions]:
        known = everywhere if scope is tree else named_sets(scope, everywhere)
        # A comprehension inside sorted(), sum() and the like is judged as strictly: say it plainly.
        for node in ast.walk(scope):
            for iterated in order_seen_in(node):
                if known.holds(iterated):
                    text = f"iterates the set `{ast.unparse(iterated)}`: use a dict, or sorted()"
                    found[iterated.lineno, iterated.col_offset] = Finding(iterated.lineno, text)
    yield from found.values()


def no_floats(source: str) -> Iterator[Finding]:
    """Floats depend on the machine they are computed on; a replicated state holds integers."""
    for node in nodes_of(source):
        if isinstance(node, ast.Constant) and isinstance(node.value, float):
            yield Finding(node.lineno, f"{node.value}: use an integer in a smaller unit")
        elif isinstance(node, ast.Name) and node.id == "float":
            yield Finding(node.lineno, "float: use an integer in a smaller unit")
        elif isinstance(node, ast.BinOp | ast.AugAssign) and isinstance(node.op, ast.Div):
            yield Finding(node.lineno, "`/` makes a float: use //")


def no_own_backoff(source: str) -> Iterator[Finding]:
    """A pause that is assigned a multiple of itself."""
    pause = re.compile("pause|delay|backoff")
    if not pause.search(source):
        return
    for node in statements_in(tree_of(source)):
        if isinstance(node, ast.Assign | ast.AugAssign):
            name = ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target)
            own = re.escape(name)
            multiple = rf"\b\d \* {own}\b|\b{own} (\*|<<)=? \d\b"
            if pause.search(name) and re.search(multiple, ast.unparse(node)):
                yield Finding(node.lineno, f"{name} grows by itself: use raftq.base.backoff.Backoff")


def no_own_requests(source: str) -> Iterator[Finding]:
    """A request that is built or sent by hand. `NodeCalls` does that for the whole server."""
    for node in nodes_of(source):
        if isinstance(node, ast.Call) and re.search(
            r"^Request$|\.submit_internal$|\blink(\(.*\))?\.request$", ast.unparse(node.func)
        ):
            yield Finding(node.lineno, "a request is built by hand: use routing.calls.NodeCalls")


def no_current_task(source: str) -> Iterator[Finding]:
    """What cancels the current task, which the handler of an operation is not."""
    for node in nodes_of(source):
        if isinstance(node, ast.Call) and re.search(
            r"^(asyncio\.)?(timeout|timeout_at|current_task)$", ast.unparse(node.func)
        ):
            yield Finding(node.lineno, "a handler is no task: use DelayMonitor.call_after")


def mentioned_pages(source: str) -> Iterator[tuple[int, str]]:
    """Every mention of a Markdown file, by its path or its name."""
    for number, line in lines_with(source, ".md"):
        for found in re.finditer(r"[\w./-]*\w\.md\b", line):
            yield number, found[0]
