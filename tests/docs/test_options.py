"""Goal: the tables of options for queues and messages are whole, and their defaults are true.

Method: their rows are read as code and compared with what the code takes.
"""

import ast
import re
from pathlib import Path

import pytest

from raftq.base.limits import FEATURE_LEVEL
from raftq.base.retry_defaults import with_defaults
from raftq.broker.queue.config import QueueConfig
from raftq.client.options import MessageOptions, QueueOptions
from raftq.client.producing.producer import DEFAULT_WINDOW, WINDOW_MAX

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs" / "guide" / "queues.md"


def table(heading):
    """The first table below a heading: for each option the cell behind its name."""
    _, _, section = PAGE.read_text("utf-8").partition(f"\n## {heading}\n")
    rows = re.findall(r"^\| (`.+?) \| (.+?) \|", section.partition("\n## ")[0], re.MULTILINE)
    return {name: cell for names, cell in rows for name in re.findall(r"`(\w+)`", names)}


def documented_defaults():
    page = (ROOT / "docs" / "reference" / "queue-options.md").read_text("utf-8")
    return dict(re.findall(r"^\| `(\w+)` \| .+? \| `(.+?)` \|", page, re.MULTILINE))


def test_every_option_of_a_queue_is_there():
    assert documented_defaults().keys() == QueueOptions.__annotations__.keys()


@pytest.mark.parametrize(("name", "default"), documented_defaults().items())
def test_the_defaults_are_true(name, default):
    new = with_defaults({}, FEATURE_LEVEL)
    assert QueueConfig.from_user(new | {name: ast.literal_eval(default)}) == QueueConfig.from_user(new)


def test_the_window_of_a_producer_is_true():
    assert re.search(rf"`window`\D*{DEFAULT_WINDOW}\D+{WINDOW_MAX}\b", PAGE.read_text("utf-8"))


def test_no_extra_is_installed_from_where_there_is_none():
    """raftq is on no package index yet: its extras come from a checkout."""
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), *(ROOT / "raftq").rglob("*.py")]
    from_index = re.compile(r"(?<!/)raftq\[(?!s\])")  # Neither a path nor the URL scheme.
    assert [page for page in pages if from_index.search(page.read_text("utf-8"))] == []


def test_every_option_of_a_message_is_there():
    assert set(table("Send")) == set(MessageOptions.__annotations__)
