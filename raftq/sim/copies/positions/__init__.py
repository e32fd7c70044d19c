"""Takes a cluster back in time under programs that keep positions, and judges what those then reach.

Its queues have several partitions and subscriptions, and most are logs. The checks know nothing of jumps or queue
ids. They go by the bodies, which are unique.

record.py    the programs' record of each partition
programs.py  long-running programs that send, consume, and use their receipts, versions and fencing tokens
readers.py   readers that keep their positions in memory, in a database or in a cursor
episode.py   draws the ways back: restored directories, recoveries, backups and promotions
"""
