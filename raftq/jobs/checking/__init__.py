"""The pre-deploy check: tells whether new code fits the cluster and its waiting jobs.

It implements `Jobs.check`, and `--check` of `raftq worker` and of Django's `raftq_worker`.

    deployment         the interface through which `Jobs` and the Django backend describe the new code
    gather             reads the cluster, and changes nothing
    incompatible_jobs  groups jobs, flows and results by why the new code could not take them
    grants             finds the permissions that the worker lacks
    plain_logs         finds the logs that lack the encryption of a queue
    assess             applies the rules, including those that a starting worker applies
    output             prints the result as text or JSON, and shows the progress bar
"""
