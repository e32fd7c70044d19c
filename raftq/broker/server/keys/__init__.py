"""Serves the queues with `index_keys`: reads one key's messages, and removes messages by key.

`keep_last=N` retains only each key's newest N messages, like a compacted topic in Kafka. A key's version is the
offset of its last message, and `forget_keys` drops the versions of keys that have none left. Decisions 0036
and 0042 have the design.

indexer      keeps the key indexes of a node's replicas current
read         the operations `read_key` and `read_keys`
delete       the operation `delete_key`
upkeep       a leader's background work for `keep_last` and `forget_keys`
superseded   finds the messages that `keep_last` removes
forgetting   finds the keys that `forget_keys` forgets
lookup       finds a key's retained offsets, and the keys at given offsets
proposing    turns what was found into commands
"""
