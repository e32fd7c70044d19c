"""Keeps copies, rolled-back disks and wiped nodes from acting as members.

A copied directory has forgotten later votes and writes, which would break Raft's guarantees.

A data directory has a *generation*: a counter that rises at every start and, while the logs are
written, at most every 100 ms. A node syncs each generation before it announces it, and its peers
store the announcements. That exposes a copy: a peer knows a generation that the copy's
history lacks, or is still linked to the original's process.

    history   the generations of a directory, and whether they include a given one; pure
    store     the file `generations`: this directory's history, and the last generation of each peer
    tracker   raises, syncs and announces the generation
    guard     checks handshakes, and probes the peers before the node opens its logs
    rival     sets aside the data of a new cluster that a wiped member has bootstrapped by mistake

`docs/decisions/0014-copies-of-a-member.md` gives the reasons and the limits.
"""
