"""The web dashboard, which the gateway serves at /ui.

One request:
    routes             HTTP: dispatch, login, error pages
    visit              its context, with a client that has the visitor's own credentials
    forms              parameters, CSRF protection, and which field of a refused form is wrong
    questions          what is asked before an action that cannot be undone
    rendering          templates and security headers
Pages and their actions:
    pages              the queue list, a queue's overview and the cluster
    queue_forms        create, edit, purge and delete queues
    subscription_page  one subscription
    message_pages      list, search, find, send and cancel messages
    message_history    replays the Raft log to show what happened to one message
    dead_letter_pages  list and redrive dead letters, and redrive dead-letter queues
    job_pages          jobs and schedules
    user_pages         users, permissions and credentials
What pages share:
    attention          what needs an operator, in the cluster and in its subscriptions
    queue_statistics   every queue's figures, and an hour of them for the charts
    queue_settings     the names, units and form fields of queue options
    browse             reads a subscription's messages without delivering them

Pages are rendered on the server. `static/dashboard.js` refreshes them, with `selection.js` and `charts.js`.
"""
