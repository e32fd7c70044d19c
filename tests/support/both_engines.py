"""Runs one audit on both engines, and compares the reports."""

from contextlib import ExitStack, nullcontext
from difflib import unified_diff
from pprint import pformat
from unittest.mock import patch

from raftq.spark.run import audit


def on_both_engines(spark, work, *directories, **options):
    """Returns Spark's report. `work` names functions that only tasks may call.

    Spark's workers are other processes, so they still have the functions while those fail in this one.
    """
    with patch("raftq.spark.run.session", side_effect=AssertionError("Spark was started")):
        here = audit(*directories, engine="in-process", **options)
    with patch("raftq.spark.run.session", return_value=nullcontext(spark)), ExitStack() as stack:
        for name in work:
            stack.enter_context(patch(name, side_effect=AssertionError(f"the driver ran {name}")))
        there = audit(*directories, engine="spark", **options)
    assert (here.engine, there.engine) == ("in-process", "spark")
    # pytest does not explain the assertions of this package.
    assert _findings(there) == _findings(here), "\n".join(unified_diff(_lines(here), _lines(there), lineterm=""))
    return there


def _findings(report):
    """All of a report but its engine and durations."""
    found = report.to_map()
    del found["engine"]
    for part in (found, *found["audits"]):
        del part["seconds"]
    return found


def _lines(report):
    return pformat(_findings(report)).splitlines()
