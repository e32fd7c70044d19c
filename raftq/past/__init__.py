"""Reconstructs earlier queue states and message histories from the Raft logs, and checks data directories.

`raftq queue at`, `raftq queue history`, `raftq log verify` and the audits in `raftq.spark` use it.

A state machine is a function of its log. This package replays a private one, from the start or from
a snapshot, and queries it. Entries are verified by their hash chain and snapshots by their checksum.
Nodes only serve the bytes.

Questions about the past
    states             `queue_at`: the state of a queue at a log index or a time
    lives              `history`: chooses the logs to replay for one message's life
    message_tracker    follows that message through a replay, and derives its events
    log_events         the events of all messages in a group, for audits and analyses
    partition_routes   the steps of a partition's move between Raft groups, and the groups that it has been in
    accounting         accounts for every stored message, and shares no decision with the broker
    machine_books      a queue state machine's state, in the form of those accounts

Logs to replay, with `raftq.log.log_replay`
    recorded_log       the interface to one group's log, and the range that can be replayed
    cluster            logs fetched from the leaders of a running cluster
    reader_log_lease   keeps those logs from being compacted during a replay
    files              logs in the data directories of nodes, running or not
    replica_directory  reads one replica's directory
    location           read-only access to a local or remote directory

Checks of data directories
    inventory          finds and scans the nodes and replicas in data directories
    catalog            the groups and queues, replayed from the metadata group
    replica_coverage   compares the replicas found with those that must exist
    verify             checks hash chains, and replicas against each other
    kept_file_reader   reads and checks one replica's kept files, which store the needed batches of truncated entries
    kept_comparison    compares them between replicas
    divided_jobs       divides scans and comparisons into tasks of bounded size

Rules

1. Nothing is guessed. A request for truncated history fails, and names the available range.
2. The state at a time is the state after the last entry whose timestamp (log time) is not later.
3. Entries are replayed one at a time, so memory holds one state machine, however long the log.
4. Only the state machine's public queries are used, so commands unknown here replay correctly.

This package must not import the server. The client must not import it, or it would load the state
machines.
"""
