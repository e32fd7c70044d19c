"""Compatibility: copies from a source of release 0.2.0, which does not report its duplicates.

It can go when no supported node is of that release.
"""

from raftq.wire import operations as ops


def forgotten_discards(page: ops.Unsettled, holds: list[str], *, drops: bool) -> range:
    """The offsets of discarded messages that `page` no longer lists. It is complete from their start.

    The source forgets what lies below `earliest`. A message that the subscriptions `holds` keep gets
    there only if it was discarded, which in a queue that drops nothing means repeated or expired.
    """
    earliest = page["earliest"]
    held = [begin for name, begin in page["starts"] if name in holds]
    return range(earliest if drops else min([earliest, *held]), earliest)
