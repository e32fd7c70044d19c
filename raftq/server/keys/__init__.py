"""Queues with `index_keys`: keeping a node's indexes current (`indexer`), and `read_key` (`read`)."""
