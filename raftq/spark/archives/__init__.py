"""The audit of a log archive. The checks themselves are in `raftq.spark.audits.intervals`.

expectations  what the user demands: a span, an age, an earlier digest
layout        the times that each interval covers, and where intervals do not join
parts         the intervals as the checks read them, and the task that checks one
cache         their saved results
results       checks the intervals that have no saved result, and streams all results
evidence      the timeline, and what is missing
audit         joins the results, and makes the report
"""
