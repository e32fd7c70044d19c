"""Checks whether a cluster is fit for production, for `raftq cluster check` and the dashboard.

    gather        requests the facts from the cluster; so do `trial` and `impact`, and the rest is pure
    facts         what is known, and why the rest is not
    assess        applies every rule to the facts
    survival      the verdict: whether the cluster would survive losing a node, a host or a rack
    trial         has the nodes try their disks and connections
    impact        what the loss of given nodes would do, for `raftq cluster what-if`
    replication   the risks to quorums
    addresses     the risk of advertised addresses that do not work
    storage       the risks of disks and backups
    machines      the risks of shared kernels, volatile file systems and wrong clocks
    access        the risks of ports, certificates and logins
    queues        the risks of subscriptions
    scope         what was examined
    report        the result, as text and as JSON
    remedies      writes the shell commands
    thresholds    when something becomes a risk
    update_losses what a change of a queue's options would destroy, for the question before it

A rule yields a `Risk` for each fault that it finds, and raises `Unknown` if it cannot see everything.
"""
