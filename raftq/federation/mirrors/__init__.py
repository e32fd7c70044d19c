"""A continuous copy of a queue on another cluster.

- `mirror`: runs the copy. `metrics` exports its progress.
- `holds`: makes the source keep the messages that are not copied yet.
- `first_pass`: records that the backlog is not copied yet.
- `following`: copies changes of the queue's options.
- `lineage`: refuses a loop of mirrors.
- `comparison`: audits a target against its source.
- `compat`: what takes the place of holds and reports at feature level 2.
"""
