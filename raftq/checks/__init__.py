"""Checks whether a cluster is fit for production, for `raftq cluster check` and the dashboard.

    gather              requests the facts from the cluster; so does `trial`, and the rest is pure
    trial               has the nodes try their disks and connections
    cluster_facts       what is known, and why the rest is not
    assess              applies every rule to the facts
    quorum_risks        the risks to quorums, and whether the cluster would survive losing a node, a host or a rack
    node_risks          the risks of the nodes' machines, disks, addresses and access
    subscription_risks  the risks of subscriptions
    fitness_report      the result, as text and as JSON
    update_losses       what a change of a queue's options would destroy, for the question before it

A rule is a function in `assess.RULES`. It yields a `Risk` for each fault that it finds, and raises `Unknown` if it
cannot see everything.
"""
