"""Reads stored messages without consuming them.

reader.py              the public `Reader`
partition_reader.py    its position in one partition, and the fetching and unpacking of batches there
queue_reads.py         the requests that readers send, each tied to one queue, and a gateway's bounds on them
absent_offsets.py      the offsets that readers leave out: skipped in a failover to a standby, or removed by key
duplicate_records.py   a partition's records of duplicates, and how a reader applies them
by_key.py              the messages of one key, for `read_key` and `delete_key`
"""
