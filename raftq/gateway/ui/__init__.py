"""The web dashboard, which the gateway serves at /ui.

    routes          HTTP: dispatch, login, error pages
    sessions        a client with the visitor's own credentials
    visit           the context of one request, including the gateway's SQS operations
    forms           parameters and CSRF protection
    questions       what is asked before an action that cannot be undone
    refusals        which field of a refused form is wrong
    page_memory     the memory in which pages read messages
    rendering       templates and security headers

    pages           the queue list, a queue's overview and the cluster
    subscription/   the page of one subscription
    banners         why a queue is not moving, with the buttons that help
    attention       which subscriptions need an operator, and in which order
    many_queues     statistics in pages, for clusters with very many queues
    health          what is wrong with the cluster
    sampler         records every queue's figures, whether or not anybody looks
    samples         an hour of those figures, for the charts

    queue_settings  the names, units and form fields of queue options
    queue_forms     create, edit, purge and delete queues
    messages        list, search, find and cancel messages
    sending         sends a message, once
    browse          reads a subscription's messages without delivering them
    filter_marker   which finished messages a subscription's filter had left out
    matching        whether a message contains a text
    dead_letters    list and redrive dead letters, and redrive dead-letter queues
    single_redrive  return one message of a dead-letter queue
    history         replays the Raft log to show what happened to one message
    jobs            the jobs and schedules of each task, and one job
    job_list        the list of a task's jobs
    job_lookup      finds the jobs that a page's parameters name
    job_actions     retries, cancels and aborts jobs
    job_run         makes waiting jobs ready
    users           users, permissions and credentials

Pages are rendered on the server. `static/dashboard.js` refreshes them, with `selection.js` and `charts.js`.
"""
