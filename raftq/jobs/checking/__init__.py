"""The pre-deploy check: tells whether new code fits the cluster and its waiting jobs.

It implements `Jobs.check`, and `--check` of `raftq worker` and of Django's `raftq_worker`.

deployment  the interface through which `Jobs` and the Django backend describe the new code
gather      reads the cluster, and changes nothing
backlog     groups a queue's jobs by why they could not run
plans       does the same for the calls that flows have yet to make
results     does the same for stored results
verdicts    words a worker's verdict on a call as a finding
grants      finds the permissions that the worker lacks
plain_logs  finds the logs that lack the encryption of a queue
assess      applies the rules, including those that a starting worker applies
report      the result
output      prints the result as text or JSON, and shows the progress bar
"""
