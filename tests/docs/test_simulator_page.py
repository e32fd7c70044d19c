"""The tables of docs/developing/testing.md list exactly the simulator's fault kinds and mistakes."""

import re
from pathlib import Path

from raftq.sim.faults.fault_plan import ALL_KINDS
from raftq.sim.operators.mistakes import MISTAKES

PAGE = Path(__file__).resolve().parents[2] / "docs" / "developing" / "testing.md"


def names(heading, column):
    """The names in one column, counted from 1, of the table below a heading."""
    section = PAGE.read_text("utf-8").partition(f"\n### {heading}\n")[2].partition("\n#")[0]
    cells = [line.split("|")[column] for line in section.splitlines() if line.startswith("| ")]
    return {name for cell in cells for name in re.findall(r"`([a-z_]+)`", cell)}


def test_the_fault_kinds_are_those_of_the_code():
    assert set(ALL_KINDS) <= names("Faults", 2) <= {*ALL_KINDS, *MISTAKES}


def test_the_mistakes_are_those_of_the_code():
    assert names("An operator's mistakes", 1) == set(MISTAKES)
