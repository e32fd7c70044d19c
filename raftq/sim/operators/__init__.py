"""The simulator's operators: scaling, partition moves, mistakes and recovery runbooks.

reshaping.py          joins, drains and removes nodes, and moves partitions, during an ordinary run
kept_faults.py        damages the files of old messages, and crashes nodes while those change
mistakes.py           an operator's mistakes and their remedies, under load
recovery_runbooks.py  follows the recovery runbooks after permanent disk loss
site.py               a cluster as an operator sees it
"""
