"""Reads and audits a backup without a cluster, for `raftq audit` and the Spark data source.

A backup is a manifest, and for each partition a saved state and pieces: files of consecutive batches.

    backup_location.py  recognizes a backup's directory or S3 URL among paths, and opens it
    backup_shares.py    divides the pieces among tasks, and reads verified batches and states
    backup_checks.py    what each task of an audit finds, and the verdict on a partition
    backup_audit.py     runs an audit, and compares the producers' records of acknowledged sends

Nothing here decodes a backup's encrypted user accounts, so no passphrase is needed.
"""
