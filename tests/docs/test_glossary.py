"""Goal: the table of job states, to which the glossary points, is complete and true.

Method: the function that names a job's state for the tools is given every state that Python
reports, with and without a failure, an error and a cancellation. Its results must be the table's rows.
"""

import re
from itertools import product
from pathlib import Path
from typing import get_args

from raftq.base.endings import CANCELLED
from raftq.client.internal.message_walk import MessageStateRange
from raftq.client.results import MessageState
from raftq.jobs.calls.job_state import state_of

REFERENCE = Path(__file__).resolve().parents[2] / "docs" / "tasks" / "results.md"


def documented_pairs():
    """Return each pair of a state in the tools and one in Python that the table allows."""
    section = REFERENCE.read_text("utf-8").partition("\n## States\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| `(\w+)` \| (.+?) \|", section, re.MULTILINE)
    return {(shown, state) for shown, cell in rows for state in re.findall(r"`(\w+)`", cell)}


def test_the_table_of_job_states_agrees_with_the_code():
    cases = product(get_args(MessageState), (0, 1), ("", "ValueError"), ("", CANCELLED))
    details = [
        MessageStateRange(start=0, stop=1, state=state, failures=failures, error=error, reason=reason)
        for state, failures, error, reason in cases
    ]
    assert documented_pairs() == {(state_of(detail), detail.state) for detail in details}
