"""Keeps the directories of this machine out of the failures that an archive stores."""

import traceback
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

from compat_processes import HERE

import raftq
from raftq.worker import handlers

TREE = Path(raftq.__file__).parents[1]


def _with_relative_paths(owner, name):
    """A context in which the text that this function returns names no directory of this machine."""
    original = getattr(owner, name)

    def relative(*arguments, **options):
        text = original(*arguments, **options)
        return text.replace(f"{HERE}/", "").replace(f"{TREE}/", "")

    return mock.patch.object(owner, name, relative)


@contextmanager
def relative_tracebacks():
    """Failed jobs store their tracebacks, and the lines at which they failed."""
    with (
        _with_relative_paths(traceback.StackSummary, "format_frame_summary"),
        _with_relative_paths(handlers, "location_of"),
    ):
        yield
