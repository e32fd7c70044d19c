"""Takes backups and standbys from a primary that restarts, compacts and goes back in time.

`copy_scenario.py` draws the steps. A copy is compared only with what clients have done and were told.

    recorded_clients.py   the clients' calls on the primary, their record, and the comparison of a copy with it
    sick_primary.py       the primary's restarts, forced recoveries and rollbacks
    standby_operator.py   runs the mirror, promotes and resends, and checks what the guarantees allow
    damaged_backups.py    makes backups, damages their files, and restores them
    position_programs.py  programs that keep positions
    position_episodes.py  takes their cluster back in time
"""
