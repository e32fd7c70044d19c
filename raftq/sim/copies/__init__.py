"""Takes backups and standbys from a primary that restarts, compacts and goes back in time.

`copy_scenario.py` draws the steps. A copy is compared only with what clients have done and were told.

record.py        the clients' record of each queue, and the violations that a run has found
commands.py      runs one command with a new client
application.py   the clients' calls on the primary, which fill that record
primary.py       the primary's restarts, forced recoveries and rollbacks
inspection.py    reads a promoted or restored queue, and compares it with the record
expectations.py  what the guarantees allow a standby to have, and when its mirror may stop
standby.py       runs the mirror, fills the standby's disk, and promotes
failback.py      resends from an old primary after a failover
archive.py       makes backups, damages their files, and restores them
positions/       programs that keep positions while their cluster goes back
"""
