"""One Raft group's durable log: segments, snapshots, crash recovery and compaction.

`GroupLog` stores the Raft core's `Write`s in order, each as one atomic *write unit* in the newest segment,
and reports the highest write sequence number that is synced. It is also the core's `LogReader`, and
finds stored batches by partition and offset. docs/STORAGE_FORMAT.md lists the files and formats.

Modules
-------
    entry point   group_log, disk_space
    formats       segment, index_file, patch, horizon, snapshot_store, small_file
    writing       log_writer
    reading       file_reads, log_lookup, retained_size; the in-memory indexes are entry_index and batch_index
    startup       recovery, walk, replay
    corruption    damage, patch_store
    catching up   resets, unconfirmed
    compaction    compaction; due_files, for erasure; kept holds the live batches of truncated entries
    salvage       salvage, entry_search, entry_flips, bit_flips, for a forced recovery
    key index     key_index
    background    disk_wait, for jobs that run in steps
    offline use   offline_reader, parallel_scan, file_access; listings keeps files for remote readers

Two hashes
----------
A unit's checksum (xxh3-64) is seeded with the replica's random id (incarnation) and the segment's sequence,
so recycled blocks and another replica's bytes never verify. The hash chain (xxh3-128,
`raftq.log.raft.entry`) covers only replicated data: two logs with the same chain at an index are equal
up to it, although their files may differ.

Rules
-----
1.  Each write is one unit, which is valid as a whole or not at all. Its header holds the term, vote
    and log end as they are after the unit, so one sync covers entries, term and vote. It also holds
    the last known commit index and `synced_through`, the highest unit number known to be synced. Units
    are numbered apart from writes, which distinguishes a mark (rule 5) from the write before it.
2.  Segments are append-only. A conflict appends a truncate record, which discards the log's tail,
    and a snapshot installation a reset record, which keeps the committed messages (`resets.py`).
3.  A group has at most one sync in flight. It covers one file, and only data written before it was
    requested. So a new segment's first unit waits for the old segment's last sync.
4.  A write goes to the file during a sync only while that sync is under 20 ms old; otherwise it is
    queued. `is_busy` bounds the unsynced and queued bytes.
5.  An idle group writes an empty unit, a *mark*, 50 ms after its last sync and at close. It records
    that the acknowledged writes are synced, and the latest commit.
6.  A failed write or sync of a unit is never retried: `on_failure` is called and the node stops.
    `is_full` refuses messages early, and keeps a reserve for acks. If the file cannot be extended,
    the unit stays queued and unwritten until it can (`shortage`).
7.  Until recovery has made the whole log durable, the replica does not vote, acknowledge or report
    a last index. `recovery.py` lists the steps; `walk.py` separates a torn tail from corruption.
8.  A segment that was open at a crash is never appended to. Sequences never repeat, including those
    of temporary and spare files. A spare's name is durable once it is prepared; its rename need not
    be. A segment's header and first unit share one write and one sync, so after a power loss the
    second unit may exist without them. Every later segment repeats the `AMNESIAC` (lost state) flag,
    until a new replica inherits the log.
9.  Corruption never deletes a file, and nothing that could fill a hole (lost entries) is removed. Reads are
    verified: entries by the chain, batches by their checksum.
10. A range of lost entries is a hole. It is reported, never served and never skipped. Patches
    (`patch.py`) that match the chain at both ends fill it, at startup or later. Every read and the
    scrub (`damage.py`) check for corruption, and entries that fail become a hole.
11. Compaction (`compaction.py`) removes only entries that a command in the log truncated, and bodies
    of settled messages. It stays at or below the older of the two newest snapshots, so it removes
    nothing that may be applied again. The patches are synced first, then the horizon file, which
    says where the log begins, and only then is a file removed.

Assumptions: sector writes are not atomic; unsynced writes reach the disk in any order and in any
part; rename is atomic; a name is durable once its directory is synced; a successful sync is
durable; any byte can be corrupted at any time.
"""
