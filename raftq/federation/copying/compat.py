"""Compatibility: infers the duplicates of a source of release 0.2.0, which does not report them.

`duplicates.py` uses it when a partition is copied to another cluster. It can go when no supported node is of
that release.
"""

from raftq.base.wire import operations as ops


def forgotten_discards(page: ops.Unsettled, holds: list[str], *, drops: bool) -> range:
    """Return the offsets of discarded messages that `page` no longer lists. With them, it is complete from their start.

    The source forgets what lies below `earliest`. A message that the mirror's subscriptions (`holds`) keep gets
    there only if it was discarded. Unless the queue `drops` on overflow, it was then a duplicate or expired.
    """
    earliest = page["earliest"]
    held = [begin for name, begin in page["starts"] if name in holds]
    return range(earliest if drops else min([earliest, *held]), earliest)
