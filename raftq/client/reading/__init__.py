"""The parts of a reader (`consuming/reader.py`), which reads stored messages without consuming them.

requests.py            the requests that readers send, each tied to one queue
partition.py           the position in one partition, and the unpacking of its batches
ahead.py               the early request that overlaps the node's work with the client's
catch_up.py            the last part of a full read of a log whose keys are being overwritten
absent.py              the offsets that readers leave out: skipped in a failover to a standby, or removed by key
duplicate_records.py   a partition's records of duplicates, which copies and replays also use
duplicates.py          how a reader applies those records
pages.py               short pages of a log, for callers that keep a position and no reader
by_key.py              the messages of one key, for `read_key` and `delete_key`
key_pages.py           lets concurrent calls of `read_key` share a request
budget.py              the bounds that a gateway sets on the reads for one page
"""
