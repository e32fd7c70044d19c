"""Copies of a cluster's queues that are kept outside it. No node imports them.

backup    online backups and restores
standby   the mirror that keeps a standby site up to date
stores    the directories and S3 buckets that hold backups, log archives and exports
"""
