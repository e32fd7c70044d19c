"""Appends an entry to the log of a replica that is not running, for a forced recovery or a group's restart."""

from collections.abc import Iterator, Sequence

from raftq.base.ids import NOBODY, Index, Micros, Term, WriteSeq
from raftq.base.limits import MAX_COMMANDS, MIB
from raftq.log.raft.entry import Command, Entry, build
from raftq.log.raft.log import RaftLog
from raftq.log.raft.ready import Write
from raftq.log.storage.group_log import GroupLog


def append_entry(
    log: GroupLog, commands: Sequence[Command], *, kind: int, term: Term, log_time: Micros, commits: bool = False
) -> Entry:
    """Append one entry with these commands. It is durable once the log is closed, which must follow.

    `commits` marks it as committed, which only a sole voter may do. Raises: OSError.
    """
    known = RaftLog(log)
    entry = build(
        previous_chain=known.last_chain,
        index=Index(known.last_index + 1),
        term=term,
        kind=kind,
        log_time=max(log_time, known.last_log_time),
        commands=commands,
    )
    log.write(
        Write(
            seq=WriteSeq(log.state.last_write + 1),
            reset=None,
            truncate_from=Index(0),
            entries=(entry,),
            term=entry.term,
            vote=NOBODY,
            last_index=entry.index,
            last_term=entry.term,
            last_chain=entry.chain,
            commit_index=entry.index if commits else log.state.commit_index,
            commit_chain=entry.chain if commits else known.chain(log.state.commit_index) or bytes(16),
        ),
        at_close=True,
    )
    return entry


def in_entries(headers: Sequence[bytes]) -> Iterator[list[Command]]:
    """The commands, in portions that fit into one entry each."""
    chunk: list[Command] = []
    size = 0
    for header in headers:
        chunk.append(Command(header))
        size += len(header)
        if size >= MIB or len(chunk) == MAX_COMMANDS:
            yield chunk
            chunk, size = [], 0
    if chunk:
        yield chunk
