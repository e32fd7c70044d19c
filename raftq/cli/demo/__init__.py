"""`raftq demo`: send real files through three nodes, kill one halfway, and check every message.

    input      local files as messages: one per line, and a manifest per file
    publish    the producer, which records each acknowledgement and its time
    rebuild    competing consumers, which reassemble the files
    record     the digests of the messages that a client has seen
    nodes      kills and restarts a leader, and compares the replicas
    audit      audits the nodes' files with Spark
    replay     replays those files into a new node with Spark
    verdict    the results, and the checks that failed
    command    the command, its phases and its output

Rules

1. A message is acknowledged when its receipt arrives, and consumed when a consumer receives it.
   Separate clients record both by partition and offset, with a digest of the body. No check
   relies on counts alone.
2. The demo fails if a message is lost, duplicated, reordered or altered, or its outcome is unknown.
"""
