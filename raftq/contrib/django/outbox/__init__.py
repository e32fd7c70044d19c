"""The transactional outbox: a Django task is enqueued exactly if its transaction commits.

`enqueue` inserts the task as a row of the caller's transaction. The same process sends it after the
commit, and deletes the row. The workers relay the rows that are left over.

Rules:
1. Only a committed row is sent, and it is deleted only after the cluster has stored its task.
2. Each send has a dedup id. A row can therefore be sent twice, after a crash or by two processes at
   once, and no row is locked.
3. Nothing raises after the commit, because the caller would believe a task to be lost that will run.
   Only the caller's own soft time limit does.
4. On a queue that is ordered by key, no row is sent while an earlier one has its key. Otherwise the
   first task after an outage would run before those that wait for the relay. A row that is too large
   or malformed may never be sent, so its key goes on without it, as after a dead letter.

models     the table
rows       its queries
databases  which databases have it
sending    what `enqueue` does, and the send of one row
records    the result of a task that is still a row
relay      the workers' thread that sends leftover rows
checks     system checks of the settings
"""
