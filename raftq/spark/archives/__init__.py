"""The audit of a log archive. The checks themselves are in `raftq.spark.audits.intervals`.

parts     the intervals as those checks read them, and the task that checks one
cache     their saved results
audit     plans the tasks, and makes the report
"""
