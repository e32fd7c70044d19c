"""Serves the tables of the Spark data source "raftq" from data directories, log archives and backups.

options.py                 parses the options of a read
selecting.py               opens the logs that they select, also for an analysis
reader.py                  plans a read
table_scan.py              reads one task's entries, batches or messages
columns.py, messages.py    convert entries and batches to Arrow
shown.py                   leaves out the messages that consumers were not given
backup_tables.py           serves the same tables from a backup
"""
