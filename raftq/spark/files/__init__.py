"""Serves the tables of the Spark data source "raftq" from data directories, log archives and backups.

file_options.py   parses the options of a read, and opens the logs that they select, also for an analysis
table_reader.py   plans a read, and reads each task's entries, batches or messages
table_columns.py  converts them to Arrow, without the messages that consumers were not given
"""
