"""The parts of a task queue that `raftq.jobs` and the Django backend share.

What an application declares:
    app_settings   the names and options of its queues
    task_options   a task's key, dedup id, attempts, backoff and time limits
    id_templates   the templates of `key`, `dedup_id` and `unique`
    workload       what a worker consumes, runs and sends, and the options that its queues need for that
Calls:
    task_queues    sends calls, and creates queues on first use
    call_verdicts  decides whether this version of a task takes a stored call
    binding        which parameters a call's arguments reach, also behind decorators
    typed_calls    writes and reads the typed arguments of a call; Django has its own rules
    attempts       decides whether a call runs, waits or has had its last attempt
    time_limits    applies a soft time limit
    result_log     the log that stores results
A worker:
    startup        creates its queues, raises their limits, and finds where they do not suit their tasks
    findings       what it warns of, and a check reports
    advice         builds the commands that give a queue the options that an application wants
    job_monitor    connects it to the logs of aborts and of progress
    abort_watch    follows the log of aborts, and cancels aborted jobs
    log_tail       reads either log in order, and renews its records
    log_access     lets it run when either log is missing or forbidden
    note_writers   records its schedules and the source lines of failures, for the CLI and the UI
    death_watch    finds the dead jobs that no worker has seen die
"""
