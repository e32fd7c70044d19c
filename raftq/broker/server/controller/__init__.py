"""Background work that brings replicas, leaders and partitions in line with the metadata.

`reconcile` runs on every node and drives `members`, `peer_address`, `moves`, `feature_level` and, after quorum loss,
`offers`, `restart` and `replica_search`. The metadata leader runs `cluster` (with `planning`),
`new_groups`, `queue_history` and `queue_expiry`. `leader_balance`, `disk_pressure` and `starvation` transfer
leaderships. `move_control` assembles what plans and monitors the moves of partitions between groups, which
`partition_moves` carries out. Each queue group's leader runs `cleanup`. `legacy` reads the oldest stored metadata.
"""
