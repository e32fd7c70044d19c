"""Reads the results that earlier releases have stored. They name the class of each error by its module."""

from typing import Final

_CURRENT_PATHS: Final = {
    "raftq.calls.format.MalformedTask": "raftq.jobs.calls.format.MalformedTask",
    "raftq.calls.format.UnknownTask": "raftq.jobs.calls.format.UnknownTask",
    "raftq.contrib.django.messages.MalformedTask": "raftq.jobs.calls.format.MalformedTask",
    "raftq.jobs.core.calls.MalformedTask": "raftq.jobs.calls.format.MalformedTask",
    "raftq.jobs.core.calls.UnknownTask": "raftq.jobs.calls.format.UnknownTask",
}


def current_class_path(stored: str) -> str:
    """Return the path under which Django can import the class of a stored error."""
    return _CURRENT_PATHS.get(stored, stored)
