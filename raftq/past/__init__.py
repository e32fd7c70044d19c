"""Reconstructs earlier queue states and message histories from the Raft logs, and checks data directories.

`raftq queue at`, `raftq queue history`, `raftq log verify` and the audits in `raftq.spark` use it.

A state machine is a function of its log. This package replays a private one, from the start or from
a snapshot, and queries it. Entries are verified by their hash chain and snapshots by their checksum.
Nodes only serve the bytes.

Questions about the past

    states           `queue_at`: the state of a queue at a log index or a time
    lives            `history`: chooses the logs to replay for one message's life
    tracker          follows that message through a replay, and collects its events
    difference       derives those events from the message's state before and after a command
    events           the events of all messages in a group, for audits
    waits            adds due times and backlogs to those events, for Spark's table `attempts`
    moves            the steps of a partition's move between Raft groups, and the groups that it has been in
    accounting       accounts for every stored message, and shares no decision with the broker
    broker           a queue state machine's state, in the form of those accounts

Logs to replay, with `raftq.log.log_replay`

    record           the interface to one group's log, and the range that can be replayed
    cluster          logs fetched from the leaders of a running cluster
    lease            the log lease, which keeps those logs from being compacted during a replay
    files            logs in the data directories of nodes, running or not
    directory        reads one replica's directory for a replay
    location         read-only access to a local or remote directory

Checks of data directories

    inventory        finds and scans the nodes and replicas in data directories
    recent           hides the older files of a replica from such a scan
    catalog          the groups and queues, replayed from the metadata group
    coverage         compares the replicas found with those that must exist
    verify           checks hash chains, and replicas against each other
    kept             reads one replica's kept files, which store the needed batches of truncated entries
    kept_checks      checks that they have every message that the state machine needs
    kept_comparison  compares them between replicas
    log_batches      reads the batches that are still in a log, for those two checks
    steps            divides scans and comparisons into tasks of bounded size

Rules

1. Nothing is guessed. A request for truncated history fails, and names the available range.
2. The state at a time is the state after the last entry whose timestamp (log time) is not later.
3. Entries are replayed one at a time, so memory holds one state machine, however long the log.
4. Only the state machine's public queries are used, so commands unknown here replay correctly.

This package must not import the server. The client must not import it, or it would load the state
machines.
"""
