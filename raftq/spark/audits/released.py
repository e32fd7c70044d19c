"""Reports the audit `released`, which checks that log compaction removed only messages that nobody needed.

Compaction does two things. It removes the start of a log, up to the truncation point that a committed RELEASE
command names. And each replica, on its own schedule, replaces the bodies of fully consumed batches with their
digests. Anything removed without that authorization is a violation. So is a log that cannot be replayed,
because nothing can then be verified. Each compacted replica is named in a note.

`history` does the checks, because other audits need their results too. This module only reports them.
"""

from raftq.spark.audits.history import CompactionHistory
from raftq.spark.report import Finding


def released(history: CompactionHistory) -> tuple[list[Finding], int, dict[str, int]]:
    """Returns the findings, the number of compacted messages on all replicas together, and the figures."""
    figures = {
        "replicas": len(history.beginnings),
        "entries_released": sum(start.first_index - 1 for start in history.beginnings if start.is_released),
    }
    return history.findings, history.checked, figures
