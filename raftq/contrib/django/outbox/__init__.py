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

    models  the table
    rows    its queries, and which databases have it
    relay   sends rows: after their commit, and from the workers' thread
"""
