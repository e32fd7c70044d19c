"""Checks that compaction removed only settled data.

Compaction does two things. It truncates the start of a log, up to an entry that a committed RELEASE
command names. And each replica, on its own schedule, replaces the bodies of settled batches with their
digests. Anything removed without that authorization is a violation. So is a log that cannot be replayed,
because nothing can then be verified. Each compacted replica is named in a note.

This audit is no query: `history` replays the logs.
"""

from raftq.spark.audits.history import CompactionHistory
from raftq.spark.report import Finding


def released(history: CompactionHistory) -> tuple[list[Finding], int, dict[str, int]]:
    """Findings, the number of compacted messages summed over all replicas, and figures."""
    figures = {
        "replicas": len(history.beginnings),
        "entries_released": sum(
            each.first_index - 1 for each in history.beginnings if each.is_released
        ),
    }
    return history.findings, history.checked, figures
