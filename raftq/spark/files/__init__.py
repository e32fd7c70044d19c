"""The data source's reads of data directories and backups.

options.py                 parses the options of a read
reader.py                  plans a read and runs its tasks
columns.py, messages.py    convert entries and batches to Arrow
backup_tables.py           serves the same tables from a backup
remote.py                  fetches the files from running nodes
"""
