"""Makes and verifies copies of a simulated cluster (the primary) while it runs.

A copy comes about by backup and restore, by promotion of a standby, or by forced recovery.

    copy_operator.py      the simulated operator who makes a copy
    copy_verification.py  what is done with every copy: a check, a write, a backup, and a check of that backup
    copy_sites.py         the clusters that receive the copies, and the commands that make, prune and restore backups
"""
