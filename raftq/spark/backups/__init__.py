"""Reads and audits a backup without a cluster.

    location.py    recognizes a backup's DEST among paths, and opens it
    shares.py      from a manifest to tasks, and from a task to verified batches and states
    scan.py        what one task of an audit finds
    receipts.py    brings the rows of ledgers to the tasks that check them
    verdict.py     joins the findings of all tasks
    audit.py       runs an audit

Nothing here decodes the users of a backup, so no passphrase is needed.
"""
