"""Keeps the state of the last rebalance that an operator requested, in the metadata.

The controller, a task on the metadata leader, carries the rebalance out and reports its problems here. An
automatic rebalance never moves partitions; only a requested one does.
"""

from typing import Final

from msgspec.structs import replace

from raftq.broker.metadata.commands import ReportRebalance, StartRebalance
from raftq.broker.metadata.records import Rebalance
from raftq.broker.metadata.tables import Tables

PROBLEMS_MAX: Final = 20


def start(tables: Tables, command: StartRebalance) -> None:
    """Start a rebalance, or join the running one, so that a retry does not erase its problems."""
    last = tables.rebalances.get(0, Rebalance())
    first_move = max(tables.partition_moves, default=0) + 1
    new = Rebalance(number=last.number + 1, is_running=True, first_move=first_move)
    row = last if last.is_running else new
    tables.rebalances[0] = replace(row, force=row.force or command.force)
    tables.put_settings(replace(tables.settings, rebalancing=True))


def report(tables: Tables, command: ReportRebalance) -> None:
    """Add the controller's problems to the running rebalance, or mark it as finished."""
    row = tables.rebalances.get(0)
    if row is None or row.number != command.number or not row.is_running:
        return
    problems = tuple(dict.fromkeys(row.problems + command.problems))[:PROBLEMS_MAX]
    changed = replace(row, problems=problems, is_running=not command.is_finished)
    if changed != row:
        tables.rebalances[0] = changed
        tables.version += 1


def forget_problems(tables: Tables) -> None:
    """Clear the problems of a finished rebalance, so that whoever waits for a new change is not shown them."""
    row = tables.rebalances.get(0)
    if row is not None and row.problems and not row.is_running:
        tables.rebalances[0] = replace(row, problems=())
        tables.version += 1
