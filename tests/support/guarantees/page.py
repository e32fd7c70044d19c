"""The statements of docs/GUARANTEES.md: its paragraphs, list items and table rows."""

import re
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[3]
PAGE = ROOT / "docs" / "GUARANTEES.md"

_ITEM = re.compile(r"(-|\d+\.) ")
_TABLE_RULE = re.compile(r"\|[-| ]+\|")
_LINK = re.compile(r"\[([^\]]*)\]\([^)]*\)")


class Statement(NamedTuple):
    section: str
    text: str
    """On one line, without emphasis and the targets of links, so that reflowing the page breaks no quote."""


def plain(markdown):
    text = _LINK.sub(r"\1", " ".join(markdown.split()))
    return text.replace("**", "")


def statements(markdown):
    """Return the statements in their order. A nested list belongs to its item, and a table's header is none."""
    blocks = []
    section = ""
    is_open = False
    for line in markdown.splitlines():
        if not line.strip():
            is_open = False
        elif line.startswith("#"):
            section = line.lstrip("# ")
            is_open = False
        elif _TABLE_RULE.fullmatch(line):
            blocks.pop()
        elif line.startswith("|") or _ITEM.match(line) or not is_open:
            blocks.append((section, [line]))
            is_open = True
        else:
            blocks[-1][1].append(line)
    return [Statement(section, plain(" ".join(lines))) for section, lines in blocks]


def read_page():
    return statements(PAGE.read_text("utf-8"))
