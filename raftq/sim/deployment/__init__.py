"""The simulated cluster: real nodes on simulated machines.

sim_cluster.py      starts, stops and replaces nodes, starts client hosts, and applies faults to them
cluster_setup.py    a seed's users, encryption key and first feature level
replica_monitor.py  reports every replica's actions to the checkers
erasure_check.py    searches the disks for messages that should be erased
"""
