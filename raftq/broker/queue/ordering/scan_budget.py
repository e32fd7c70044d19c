"""Bounds the work that one command spends sorting new messages into per-key FIFOs (`per_key`).

It applies from feature level 8, which lifts the limit on how far a queue ordered by key looks ahead.
"""

from dataclasses import dataclass

SCAN_WORK = 1_024
"""The work that each command starts with. One unit adds a run of one key to its FIFO."""


@dataclass(slots=True)
class ScanBudget:
    """The work that the current command has left.

    A group's queues share it, or a command for many partitions or receives would stall the group.
    """

    left: int = 0

    def refill(self) -> None:
        """Begin a command. Nothing is carried over, because snapshots do not store the budget."""
        self.left = SCAN_WORK
