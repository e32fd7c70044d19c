"""Tells before a deploy whether an application fits its cluster: the `--check` of both workers.

deployment  what `Jobs` and the Django backend tell of the new code
gather      reads the cluster, and changes nothing
backlog     sorts a queue's jobs by why they could not run
plans       does the same for the calls that flows have yet to make
signatures  compares a call with the function inside its task's decorators
assess      applies the rules, among them those of a worker's start
report      the result
output      its lines and its JSON, and the progress bar
"""
