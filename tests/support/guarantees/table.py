"""The entries in tests/guarantees/bugs. CONTRIBUTING.md describes their fields."""

import tomllib
from typing import NamedTuple

from support.guarantees.page import ROOT

FOLDER = ROOT / "tests" / "guarantees" / "bugs"
LIMITS_SECTION = "What is not promised"


class Edit(NamedTuple):
    file: str
    right: str
    wrong: str

    def applied_to(self, source):
        found = source.count(self.right)
        if found != 1:
            raise ValueError(f"{self.file} has this text {found} times, so plant the bug anew: {self.right!r}")
        return source.replace(self.right, self.wrong)


class Bug(NamedTuple):
    name: str
    part: str
    """The stem of its file."""
    does: str
    breaks: list[str]
    check: str
    failure: str = ""
    edits: tuple[Edit, ...] = ()

    @property
    def is_planted_by_its_check(self):
        """Such a check passes if it finds the bug. Any other check must fail."""
        return not self.edits


class Remark(NamedTuple):
    """A statement that promises nothing."""

    quote: str
    why: str


class Table(NamedTuple):
    bugs: list[Bug]
    remarks: list[Remark]

    def quotes(self):
        broken = [quote for bug in self.bugs for quote in bug.breaks]
        return broken + [remark.quote for remark in self.remarks]

    def unproved(self, statements):
        quotes = self.quotes()
        promises = [statement for statement in statements if statement.section != LIMITS_SECTION]
        return [promise for promise in promises if not any(quote in promise.text for quote in quotes)]


def read_table(folder=FOLDER):
    table = Table([], [])
    for path in sorted(folder.glob("*.toml")):
        entries = tomllib.loads(path.read_text("utf-8"))
        for fields in entries.pop("bug", ()):
            edits = tuple(Edit(**edit) for edit in fields.pop("edit", ()))
            table.bugs.append(Bug(part=path.stem, edits=edits, **fields))
        table.remarks.extend(Remark(**fields) for fields in entries.pop("remark", ()))
        if entries:
            raise ValueError(f"{path.name} has unknown entries: {', '.join(entries)}")
    return table
