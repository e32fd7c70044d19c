"""Mirrors (`raftq mirror`): continuous copies of a queue on another cluster, made by republishing its messages.

- `mirror`: runs the copy. `metrics` exports its progress.
- `holds`: makes the source keep the messages that are not copied yet.
- `first_pass`: records that the initial backlog is not copied yet.
- `target_config`: copies changes of the queue's options.
- `deletions`: repeats `delete_key` on the target.
- `lineage`: refuses a loop of mirrors.
- `comparison`: audits a target against its source.
- `legacy`: removes the stored subscriptions that once took the place of a hold.
"""
