"""Serves the queues with `index_keys`: reads one key's messages, and removes messages by key.

`keep_last=N` retains only each key's newest N messages, like a compacted topic in Kafka. A key's version is the
offset of its last message, and `forget_keys` drops the versions of keys that have none left. Decisions 0036
and 0042 have the design.

indexer       keeps the key indexes of a node's replicas current
read_key      the operations `read_key` and `read_keys`
key_search    finds a key's retained offsets, the messages that `keep_last` removes, and the keys to forget
key_removal   turns what was found into commands, and serves `delete_key`
key_upkeep    a leader's background work for `keep_last` and `forget_keys`
"""
