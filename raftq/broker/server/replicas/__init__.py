"""This node's replicas on disk: creation, inspection and recovery from quorum loss.

A running node uses `replica_store`, `log_opening`, `replica_manifest` and `small_files`. `recover` forces a recovery,
with `inspection` and `salvaged_log`. `relocation` changes a stopped node's addresses. `floors` makes groups jump
after a recovery or a restore.
"""
