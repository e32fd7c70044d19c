"""Goal: what the linters cannot see stays true of every file, and each rule is able to fail.

Method: the rules of `style_rules.py` are run over the tree, then over small bad samples.
"""

import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import style_rules as rules

ROOT = Path(__file__).resolve().parents[2]
SKIPPED = frozenset({"__pycache__", "build", "dist", "site", "node_modules", "results"})
TEXT_SUFFIXES = frozenset({".py", ".md", ".toml", ".yml", ".yaml", ".cfg", ".sh", ""})

# raftq.base.env and raftq.copies.stores are the outside world, and the simulator imitates it. Command line and
# Spark jobs are programs of their own, outside any simulation.
OUTSIDE = (
    "raftq/base/env/",
    "raftq/copies/stores/",
    "raftq/sim/",
    "raftq/cli/",
    "raftq/bench/",
    "raftq/embedded/launcher/",
    "raftq/gateway/",
    "raftq/spark/",
    "raftq/worker/",
    "raftq/jobs/",
    "raftq/contrib/",
    "raftq/embedded/thread.py",
    "raftq/embedded/process.py",
)

EXCEPTIONS: dict[str, dict[str, str]] = {
    "raftq/embedded/runtime.py": {"asyncio.wait": "it runs on real disks and sockets, never in the simulator"},
    "raftq/base/observability/logs.py": {"datetime.datetime.now": "nothing depends on the timestamp of a log line"},
    "raftq/base/systemd_journal.py": {
        "os": "nothing depends on the priority of a log line",
        "threading": "it starts no thread, and only prints their uncaught exceptions",
    },
    "raftq/base/security/allow_open.py": {"os": "RAFTQ_ALLOW_OPEN is read where the program does not decide"},
    "raftq/client/transport/url.py": {"os": "RAFTQ_URL names the cluster where the program does not"},
}
"""File -> dotted name that it may use all the same -> why."""


def files(*suffixes: str) -> Iterator[Path]:
    """Every file of the project with one of these suffixes; hidden folders other than .ci are not."""
    pending = [ROOT]
    while pending:
        for path in sorted(pending.pop().iterdir()):
            hidden = path.name.startswith(".") and path.name != ".ci"
            if hidden or path.name in SKIPPED or path.name.endswith(".egg-info"):
                continue
            if path.is_dir():
                pending.append(path)
            elif path.suffix in suffixes:
                yield path


def name_of(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


PYTHON = {name_of(path): path.read_text("utf-8") for path in files(".py")}
TEXTS = {name_of(path): path.read_text("utf-8", "replace") for path in files(*TEXT_SUFFIXES)}
INSIDE = [name for name in PYTHON if name.startswith("raftq/") and not name.startswith(OUTSIDE)]
INSIDE += [name for name in PYTHON if name.startswith("raftq/jobs/calls/")]
MACHINES = [name for name in PYTHON if name.startswith(("raftq/broker/queue/", "raftq/broker/metadata/"))]
SOURCE = [name for name in PYTHON if name.startswith("raftq/")]
SERVER = [name for name in SOURCE if name.startswith("raftq/broker/server/")]
# The listener makes the requests of clients, and a shutdown runs in a task.
CALLERS = [name for name in SERVER if "/routing/" not in name and not name.endswith("/listener.py")]
HANDLERS = [name for name in SERVER if not name.endswith("/shutdown.py")]
DOCUMENTED = [name for name in PYTHON if name.startswith(("raftq/", "bench/", "tools/"))]
# Programs that run outside pytest import these, and tests/support/waiting.py is not on their path.
SELF_CONTAINED = (
    "tests/cluster/kubernetes_plane.py",
    "tests/compat/compat_processes.py",
    "tests/worker/worker_tasks.py",
)
TESTS = [name for name in PYTHON if name.startswith("tests/") and name not in SELF_CONTAINED]

# The simulator's models repeat reserved names on purpose, and S3 has an `aws:kms` of its own.
OWN_NAMES = [
    name for name in SOURCE if name.startswith(("raftq/base/reserved_names.py", "raftq/sim/", "raftq/copies/stores/"))
]

Rule = Callable[[str], Iterator[rules.Finding]]


SCOPES: dict[Rule, set[str]] = {
    rules.functions_are_short: set(PYTHON),
    rules.no_vague_failures: set(PYTHON),
    rules.has_docstring: set(DOCUMENTED),
    rules.docstrings_say_what_it_does: set(SOURCE),
    rules.no_bare_class_names: set(SOURCE),
    rules.no_own_reserved_names: set(SOURCE) - set(OWN_NAMES),
    rules.no_left_over_marks: set(TEXTS),
    rules.no_machine_paths: set(TEXTS),
    rules.no_outside_world: set(INSIDE),
    rules.no_set_iteration: set(MACHINES),
    rules.no_floats: set(MACHINES),
    rules.no_bare_levels: set(SOURCE),
    rules.no_own_backoff: set(SOURCE),
    rules.no_own_requests: set(CALLERS),
    rules.no_current_task: set(HANDLERS),
    rules.no_own_waiting: set(TESTS),
}
"""The files to which each rule applies."""


def findings(rule: Rule, name: str) -> list[str]:
    return [
        f"{name}:{finding.line}: {finding.text}"
        for finding in rule(TEXTS[name])
        if not any(finding.text.startswith(allowed) for allowed in EXCEPTIONS.get(name, {}))
    ]


@pytest.fixture(scope="module")
def findings_by_rule() -> dict[Rule, list[str]]:
    """All rules run on one file before the next is read, so that each file is parsed once."""
    found: dict[Rule, list[str]] = {rule: [] for rule in SCOPES}
    for name in TEXTS:
        for rule, names in SCOPES.items():
            if name in names:
                found[rule] += findings(rule, name)
    return found


@pytest.mark.parametrize("rule", SCOPES, ids=lambda rule: rule.__name__)
def test_the_tree_keeps_the_rule(rule, findings_by_rule):
    assert SCOPES[rule]
    assert not findings_by_rule[rule], "\n".join(findings_by_rule[rule])


def test_folders_are_named_for_what_they_hold():
    parts = {part for name in PYTHON for part in Path(name).with_suffix("").parts}
    assert sorted(parts & rules.BANNED_FOLDERS) == []


def test_mentioned_pages_exist():
    """A page that is mentioned anywhere is in the project, under that name."""
    pages = {Path(name).name for name in TEXTS if name.endswith(".md")}
    missing = [
        f"{name}:{line}: {page} does not exist"
        for name, source in TEXTS.items()
        for line, page in rules.mentioned_pages(source)
        if Path(page).name not in pages
    ]
    assert not missing, "\n".join(missing)


def test_every_exception_is_needed():
    """An exception that nothing needs any more is taken out of the list."""
    for name, allowed in EXCEPTIONS.items():
        texts = [finding.text for finding in rules.no_outside_world(PYTHON.get(name, ""))]
        for dotted in allowed:
            assert any(text.startswith(dotted) for text in texts), f"{name}: {dotted}"


MARK = rules.LEFT_OVER_MARKS[0]
PLACE = rules.MACHINE_PATHS[0]

BAD_SAMPLES = [
    (rules.functions_are_short, "def f():\n" + "    x = 1\n" * 80),
    (rules.functions_are_short, "class C:\n  async def f(self):\n" + "    x = 1\n" * 80),
    (rules.has_docstring, "x = 1\n"),
    (rules.docstrings_say_what_it_does, 'def f():\n    """Raises: Busy."""\n'),
    (rules.no_bare_class_names, "class _Run:\n    pass\n"),
    (rules.no_own_reserved_names, 'x = "raftq-dead-queue"\n'),
    (rules.no_own_reserved_names, 'x = "label:raftq:move"\n'),
    (rules.has_docstring, "# A comment is not a docstring.\n"),
    (rules.no_left_over_marks, f"x = 1  # {MARK}: later\n"),
    (rules.no_machine_paths, f'x = "{PLACE}x"\n'),
    (rules.no_vague_failures, "with pytest.raises(ViolationError):\n    f()\n"),
    (rules.no_outside_world, "import time\n"),
    (rules.no_outside_world, "import time as clock\nclock.monotonic()\n"),
    (rules.no_outside_world, "from time import monotonic\n"),
    (rules.no_outside_world, "from os import path\n"),
    (rules.no_outside_world, "import os.path\n"),
    (rules.no_outside_world, "def f():\n    import random\n"),
    (rules.no_outside_world, "from concurrent.futures import ThreadPoolExecutor\n"),
    (rules.no_outside_world, "import threading\n"),
    (rules.no_outside_world, "import signal\n"),
    (rules.no_outside_world, "import datetime\ndatetime.datetime.now()\n"),
    (rules.no_outside_world, "from datetime import datetime\ndatetime.now()\n"),
    (rules.no_outside_world, "import asyncio\nasyncio.wait_for(x, 1)\n"),
    (rules.no_outside_world, "from asyncio import wait_for\n"),
    (rules.no_outside_world, "import asyncio as a\na.wait([x])\n"),
    (rules.no_outside_world, "import asyncio\nasyncio.open_connection()\n"),
    (rules.no_outside_world, "import asyncio\nasyncio.to_thread(f)\n"),
    (rules.no_outside_world, "import asyncio\nasyncio.TaskGroup()\n"),
    (rules.no_outside_world, "loop.create_connection(f)\n"),
    (rules.no_outside_world, "self.loop.create_server(f)\n"),
    (rules.no_outside_world, "get_loop().run_in_executor(None, f)\n"),
    (rules.no_outside_world, "data = open('x').read()\n"),
    (rules.no_set_iteration, "for x in {1, 2}:\n    pass\n"),
    (rules.no_set_iteration, "for x in set(y):\n    pass\n"),
    (rules.no_set_iteration, "def f(y: set[int]):\n    return [x for x in y]\n"),
    (rules.no_set_iteration, "def f(y: 'set[int] | None'):\n    return list(y)\n"),
    (rules.no_set_iteration, "def f():\n    y = frozenset(z)\n    return tuple(y)\n"),
    (rules.no_set_iteration, "class C:\n    y: set[int]\n    def f(self):\n        self.y.pop()\n"),
    (
        rules.no_set_iteration,
        "class C:\n  def a(self):\n    self.y: set[int] = z\n  def b(self):\n    return [*self.y]\n",
    ),
    (rules.no_set_iteration, "def f(y: set[int]):\n    for x in y - {1}:\n        pass\n"),
    (rules.no_set_iteration, "def f(y: set[int]):\n    return [*y]\n"),
    (rules.no_bare_levels, "state.level >= 3\n"),
    (rules.no_bare_levels, "level in (1, 2)\n"),
    (rules.no_bare_levels, "router.metadata().level < history._LEVEL\n"),
    (rules.no_bare_levels, "old < 3 <= command.level\n"),
    (rules.no_bare_levels, "config.max_feature_level < 2\n"),
    (rules.no_bare_levels, "active_level(group) > 1\n"),
    (rules.no_bare_levels, "(status.get('feature_level') or 1) < 3\n"),
    (rules.no_own_backoff, "pause = min(2 * pause, LIMIT)\n"),
    (rules.no_own_backoff, "self._delay *= 2\n"),
    (rules.no_own_backoff, "try: f()\nexcept E:\n  if x: pass\n  else: pause *= 2\n"),
    (rules.no_own_backoff, "try: f()\nfinally:\n  match x:\n    case 1: pause *= 2\n"),
    (rules.no_own_requests, "Request(kind, body, answered)\n"),
    (rules.no_own_requests, "links.link(node).request(kind, 1, body, answered)\n"),
    (rules.no_current_task, "async def f():\n    async with asyncio.timeout(1): ...\n"),
    (rules.no_own_waiting, "def f(c):\n  while not (x := c()):\n    assert t\n    time.sleep(1)\n"),
    (rules.no_own_waiting, "async def f(c):\n  while not c():\n    await asyncio.sleep(1)\n"),
    (rules.no_floats, "x = 0.5\n"),
    (rules.no_floats, "x = a / b\n"),
    (rules.no_floats, "def f(x: float): pass\n"),
]

GOOD_SAMPLES = [
    (rules.functions_are_short, "def f():\n" + "    x = 1\n" * 79),
    (rules.has_docstring, '"""What it is."""\n'),
    (rules.no_left_over_marks, f"x = 'a{MARK}b'\n"),
    (rules.no_machine_paths, f'x = "docs{PLACE}x"\n'),
    (rules.no_outside_world, "import asyncio\nasync def f():\n    async with asyncio.timeout(1): ...\n"),
    (rules.no_outside_world, "from raftq.base.env import Clock\ndef f(time: Clock):\n    time.now()\n"),
    (rules.no_outside_world, "self.disk.open('x')\nmessage.time.now\nself.random\n"),
    (rules.no_outside_world, "from datetime import timedelta\n"),
    (rules.no_set_iteration, "def f(y: set[int]):\n    return sorted(y), len(y), 3 in y\n"),
    (rules.no_set_iteration, "def f(y: dict[int, set[int]]):\n    for x in y:\n        pass\n"),
    (rules.no_set_iteration, "def f(y: set[int]): ...\ndef g(y: list[int]):\n    return list(y)\n"),
    (rules.no_own_backoff, "pause = 2 * round_trip\nsize = min(2 * size, LIMIT)\n"),
    (rules.no_vague_failures, "with pytest.raises(Violated, match='lost'):\n    f()\n"),
    (rules.no_own_waiting, "def f(c):\n  while not c():\n    send()\n    time.sleep(1)\n"),
    (rules.no_floats, "x = a // b\n"),
    (rules.no_bare_levels, "levels.BACKUPS.at(state.level) and len(groups) < 2\n"),
    (rules.no_bare_levels, "state.level < command.level <= FEATURE_LEVEL\n"),
]


def sample_name(value: object) -> str:
    return value.__name__ if callable(value) else ""


@pytest.mark.parametrize(("rule", "source"), BAD_SAMPLES, ids=sample_name)
def test_a_rule_finds_what_is_bad(rule, source):
    assert list(rule(source))


@pytest.mark.parametrize(("rule", "source"), GOOD_SAMPLES, ids=sample_name)
def test_a_rule_leaves_what_is_good(rule, source):
    assert list(rule(source)) == []


def test_mentions_are_found():
    page = "docs/NOWHERE" + ".md"
    assert list(rules.mentioned_pages(f"one\nsee `{page}`.\n")) == [(2, page)]


def test_no_test_module_is_imported():
    """A run of one file would otherwise import the other's fixtures, marks and skips too."""
    statement = re.compile(r"^\s*(from|import) test_", re.MULTILINE)
    importers = [name for name in TESTS if statement.search(PYTHON[name])]
    assert not importers, "move what they share to a helper module, or to tests/support"
