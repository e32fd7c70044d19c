"""The parts of a task queue that `raftq.jobs` and the Django backend share.

task_options   a task's key, dedup id, attempts, backoff and time limits
arguments      decides whether this version of a task takes a stored call
binding        which parameters a call's arguments reach, also behind decorators
typed_calls    writes and reads the typed arguments of a call; Django has its own rules
settings       the names and options of an application's queues
wanted         derives a queue's options from the settings, the tasks and the schedules
queues         sends calls, and creates queues on first use
deduplication  sends a call again whose dedup id belongs to a cancelled or expired job
result_log     the log that stores results
note_writers   records a worker's schedules and the source lines of failures, for the CLI and the UI
deaths         finds the dead jobs that no worker has seen die
monitor        connects a worker to the logs of aborts and of progress
federated_monitor  does so in each cluster of a federation
abort_watch    follows the log of aborts, and cancels aborted jobs
progress_store reads and writes an attempt's progress
log_tail       reads either log in order, and renews its records
log_access     lets a worker run when either log is missing or forbidden
attempts       decides whether a call runs, waits or has had its last attempt
time_limits    applies a soft time limit
workload       what a worker consumes, runs and sends
findings       what a worker warns of, and a check reports
queue_rules    finds where a queue does not suit its tasks
startup        creates a worker's queues, raises their limits, and checks them
advice         builds the commands that give a queue the options that an application wants
own_quota      tells whether a quota limits the client's own user
template_fields  parses the templates of `key`, `dedup_id` and `unique`
template_ids     keeps the ids of calls apart whose fields join to the same text
trace_headers  passes an error tracker's trace from the sender to the worker
"""
