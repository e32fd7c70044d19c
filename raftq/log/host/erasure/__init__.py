"""Erasure: compaction with a deadline (`raftq node --erase-within`, decision 0042).

A message is erasable once no consumer, reader or mirror needs it, and its audit retention has
ended. Each replica works in rounds. A round removes from the replica's files every message that was erasable
before one log time, its *cutoff*. The cutoff of the last finished round, in wall-clock time, is the replica's
`erased_before`. Messages that are still needed move to *kept files*, beside the log (`raftq.log.storage.kept`).

    replica                                     leader
    asks to begin a round       ------------>   confirms that it leads
                                <------------   the cutoff, and its last index
    applies the log that far
    rolls and takes snapshots   ------------>   appends the entries that those need
    names the last due entry    ------------>   truncates the log that far
    copies the live messages to kept files, and deletes the log files
    rewrites the kept files that have an erasable message
    reports `erased_before`     ------------>   knows the lowest of all replicas

rounds.py      when a round begins and whether it counts, and what the log needs next; pure
reports.py     what a replica tells its leader, and what the leader concludes; pure
eraser.py      runs one replica's rounds on its files

`raftq.broker.server.erasure` carries the reports.
"""
