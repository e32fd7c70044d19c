"""Applies marks to the cluster's history, by which a copy learns whether the cluster has since gone back in time.

A mirror has the metadata leader set a *mark* after each cut, and stores it with the copy. An *epoch* is a series of
marks by one process, under that process's random id. See docs/decisions/0060-copies-prove-their-source.md.

Rules:

1. Each mark is an entry in the log. Otherwise a disk snapshot from before the cut would have it too.
2. A mark belongs to the process that has set it. A restored cluster reaches the same versions again, but every
   process is new, so it never extends the epoch of a lost mark.
3. A recovery or an abandonment ends all epochs, because a group has then gone back while the metadata has not.
"""

from typing import Final

from raftq.broker.metadata import commands
from raftq.broker.metadata.records import Epoch
from raftq.broker.metadata.tables import Tables

EPOCHS_MAX: Final = 128
"""A dropped epoch proves nothing any more. Only marks begin epochs, so a stopped mirror does not outlive its own."""


def mark(tables: Tables, command: commands.MarkHistory) -> Epoch:
    """Set a mark, whose number is the tables' version. Returns the epoch that ends with it."""
    newest = tables.epochs[max(tables.epochs)] if tables.epochs else None
    first = newest.first if newest and newest.id == command.epoch else tables.version
    epoch = Epoch(first=first, last=tables.version, id=command.epoch)
    tables.put_epoch(epoch)
    if len(tables.epochs) > EPOCHS_MAX:
        del tables.epochs[min(tables.epochs)]
    return epoch


def forget(tables: Tables) -> None:
    """Make every earlier mark prove nothing (rule 3)."""
    for first in list(tables.epochs):
        del tables.epochs[first]
        tables.version += 1
