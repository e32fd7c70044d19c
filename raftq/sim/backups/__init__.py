"""The copies of a primary: by backup and restore, by promotion of a standby, and by forced recovery.

operations.py  what the operator does to get a copy
judging.py     what is done with every copy: a check, a write, a backup, and a check of that
survivors.py   the copy of a disk from which a cluster is recovered
backing_up.py  the commands that make, prune and restore backups
sites.py       the clusters that hold the copies, and the processes that use them
store.py       a store in memory
"""
