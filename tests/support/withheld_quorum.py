"""Checks that code which copies a message, and then removes it, waits for a quorum in between."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest import mock

from raftq.log.host import Group
from raftq.log.raft import commit, replication
from support.waiting import until

CONTENT = "the only copy"
"""The text by which a copy is recognized."""
_WRONG_REMOVAL_SECONDS = 0.3
"""Wrong code gets this long to remove the original. Right code passes with any value."""


@contextmanager
def _quorum_withheld():
    """A leader in this process that is offered `CONTENT` goes on syncing entries, but commits none.

    Yields a dictionary from the replicas that have stopped to their event loops.
    """
    stalled = {}
    groups = {}
    wake = Group.wake
    append = commit.append
    advance_commit = commit.advance_commit

    def wake_and_remember(group):
        groups[group.raft] = group
        wake(group)

    def append_and_stall(leader, kind, commands, stamp):
        if any(CONTENT.encode() in bytes(part) for command in commands for part in command):
            stalled[groups[leader]] = asyncio.get_running_loop()
        return append(leader, kind, commands, stamp)

    def advance_unless_stalled(leader):
        if groups.get(leader) not in stalled:
            advance_commit(leader)

    def resume(group):
        if group.leading:
            advance_commit(group.raft)
            group.wake()

    try:
        with (
            mock.patch.object(Group, "wake", wake_and_remember),
            mock.patch.object(commit, "append", append_and_stall),
            mock.patch.object(commit, "advance_commit", advance_unless_stalled),
            mock.patch.object(replication, "advance_commit", advance_unless_stalled),
        ):
            yield stalled
    finally:
        for group, loop in list(stalled.items()):
            loop.call_soon_threadsafe(resume, group)


def check_waits_for_quorum(move, *, has_original):
    """Run `move` on a thread. The original must stay while the copy has no quorum, and then go.

    Returns the replicas that were offered the copy.
    """
    with ThreadPoolExecutor(1) as pool:
        with _quorum_withheld() as stalled:
            moving = pool.submit(move)
            until(lambda: stalled or (moving.done() and moving.exception()))
            assert stalled, moving.result()
            time.sleep(_WRONG_REMOVAL_SECONDS)
            assert has_original(), "the original was removed before its copy had a quorum"
        moving.result()
    until(lambda: not has_original())
    return list(stalled)
