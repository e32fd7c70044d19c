"""This node's replicas on disk: creation, inspection and recovery from quorum loss.

A running node uses `store`, `opening`, `batches`, `manifest`, `small_files` and `progress`. `recover` forces a
recovery, with `inspection`, `bodies`, `losses`, `survivors`, `copying`, `appending` and `rejoin`. `relocation` changes
a stopped node's addresses. `floors` makes groups jump after a recovery or a restore.
"""
