"""`raftq backup`: backs up a running cluster, and restores queues into one. It runs in the command's process and
talks to the cluster as a client; see docs/decisions/0020-online-backup.md.

    create, verify, prune, restore   the commands
    store        the interface of a directory or bucket
    repository   the objects, manifests and locks in a store
    manifest     the list of what one backup consists of
    locks        a lock file that expires
    transfers    reads and writes objects on threads, several at a time
    credentials  encrypts the users with a passphrase
    cluster      the requests that a backup and a restore send
    cut          captures all partitions at one consistent point
    comparison   finds how far a backup or standby equals its source
    uptime       since when a cluster has not gone back in time, for a standby without a mark
    saving       stores one partition's batches and state
    survey       reads what a restore needs, and works out what damage costs
    times        what becomes of messages that have expired since the backup
    salvage      finds the intact batches in a damaged piece
    damage       lists a restore's loss, and the remedies
    source       reads a saved partition back, for a restore
    placement    restores queues that share transactions into the same groups
    unfinished   finds the restores that have not finished
    users        restores users, quotas and settings
    schedules    copies the records of schedules, also for a standby
    next_steps   what is left to do after a restore, a promotion or a recovery
"""
