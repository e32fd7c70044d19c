"""Protects the log readers of releases up to 0.7.0 from a group that raises its feature level itself.

Audits, replays and archivers read a replica's files through `admin/log_export.py`, which calls this module.

Rules:

1. Their replays skip the activation of a level that they do not know, and would show states that never existed.
   They check a node's level only when they begin (`old_audits`), so each listing of a replica is checked
   too. A read needs no check, because it ends at the tail of its listing.
2. The files of a restarted or lagging replica are ahead of its state, so unapplied entries count.
3. Their archiver exits when a log is refused, which any send can cause. Its log lease, which keeps the
   log from being compacted, therefore lasts long enough for an operator to upgrade it. Otherwise the archive
   would get a gap within minutes.

This module can be deleted once those releases need not be served.
"""

import asyncio
from typing import Final

from raftq.base import levels
from raftq.base.ids import METADATA_GROUP, GroupId, Index
from raftq.base.limits import REPAIR_RESPONSE_BYTES, SECOND
from raftq.base.wire import operations as ops
from raftq.broker.queue.commands import layout
from raftq.broker.queue.commands.activate import read_activate_level
from raftq.broker.queue.machine import QueueMachine
from raftq.broker.server.log_leases import LogLeases
from raftq.errors import Corrupted, UnsupportedVersion
from raftq.log.host import Group
from raftq.log.raft.entry import COMMANDS, Entry, commands
from raftq.log.storage.group_log import GroupLog

ARCHIVER_LEASE_MICROS: Final = 86_400 * SECOND
"""The alert `RaftqArchiveBehind` reports a missing archiver for as long."""
_REQUESTED_LEASE_MICROS: Final = 600 * SECOND
"""What those releases' archivers ask for. A program that asks for another duration gets that."""

_UNKNOWN_RULE: Final = levels.FULL_KEY_SCANS
"""A rule of the first level that those releases do not know."""


def refusal(group: GroupId, level: int) -> UnsupportedVersion:
    """The error for a tool that is too old for a log at this level."""
    if levels.EVERY_LOG.at(level):
        cause = "has its cluster's feature level"
    elif _UNKNOWN_RULE.at(level):
        cause = "has raised its feature level, as a group does by itself when a queue needs that"
    else:
        rule = levels.SUBSCRIPTION_GRANTS if group == METADATA_GROUP else levels.FILTERS
        cause = f"has used a feature such as {rule.subject}"
    return UnsupportedVersion(
        f"group {group} {cause}, so its log needs a tool for feature level {level}; "
        "upgrade raftq where this command runs"
    )


async def check_listed(number: GroupId, group: Group | None, agreed_level: int) -> None:
    """Refuse files that were just listed if their log is too new (rule 1). Raises: UnsupportedVersion."""
    if number == METADATA_GROUP or not _UNKNOWN_RULE.at(agreed_level):
        return
    level = None if group is None else await _stored_level(group)
    if level is None:
        raise UnsupportedVersion(
            f"this replica of group {number} is not running, and its log may need a tool for feature "
            f"level {agreed_level}; try again, or upgrade raftq where this command runs"
        )
    if _UNKNOWN_RULE.at(level):
        raise refusal(number, level)


async def _stored_level(group: Group) -> int | None:
    """The highest level that the replica has applied or its entries activate; None if it has stopped."""
    assert isinstance(group.machine, QueueMachine)
    log = group.log
    last_index = log.last_index
    checked_through = 0
    level = 0
    while not group.stopped:
        # The entries up to `gone_through` were compacted.
        checked_through = max(checked_through, group.applied_index, log.extent.gone_through)
        if checked_through >= last_index:
            return max(level, group.machine.level)
        entries = _readable_entries(log, Index(checked_through + 1), Index(last_index + 1))
        level = max([level, *map(_activated_level, entries)])
        # An unreadable entry is passed over, because no replay can apply it either.
        checked_through += len(entries) or 1
        await asyncio.sleep(0)
    return None


def _readable_entries(log: GroupLog, start: Index, stop: Index) -> list[Entry]:
    """Some entries from `start` on; none if that one cannot be read."""
    for max_bytes in (REPAIR_RESPONSE_BYTES, 1):
        try:
            return log.held(start, stop, max_bytes)
        except (Corrupted, LookupError, OSError):
            continue
    return []


def _activated_level(entry: Entry) -> int:
    """The highest level that the entry activates, or 0."""
    if entry.kind != COMMANDS:
        return 0
    activated = (
        read_activate_level(header).level
        for header, _ in commands(entry)
        if header and header[0] == layout.ACTIVATE_LEVEL
    )
    return max(activated, default=0)


def lease_micros(fields: ops.SetLease, supported_level: int) -> int:
    """How long an old reader's log lease lasts, by rule 3.

    The agreed level would come too late, because a stalled group activates it before the next renewal.
    """
    # `hold_others` extends the log lease to all groups.
    is_archivers = fields.get("hold_others") and fields["holder"] == ops.ARCHIVER_HOLDER
    has_usual_duration = fields["ttl_us"] == _REQUESTED_LEASE_MICROS
    if is_archivers and has_usual_duration and _UNKNOWN_RULE.at(supported_level):
        return ARCHIVER_LEASE_MICROS
    return fields["ttl_us"]


def prolong_stored_leases(leases: LogLeases, *, agreed_level: int, supported_level: int) -> None:
    """Prolong the archivers' log leases at a node's start (rule 3): it may never get a renewal.

    The file does not say whether an archiver is old. A current one shortens its log lease when it renews it.
    """
    if _UNKNOWN_RULE.begins(agreed_level, supported_level):
        leases.prolong_archivers(ARCHIVER_LEASE_MICROS)
