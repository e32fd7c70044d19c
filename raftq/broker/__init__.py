"""The queue layer of a node, on top of `raftq.log`.

queue            the state machine of a group's partitions, subscriptions and sessions
metadata         the state machine of group 0: nodes, groups, queues and users
server           assembles a node, serves its clients and runs the controller
presence         the advisory table of the nodes' status
partition_copy   the steps that copy a partition, for moves, backups and mirrors
"""
