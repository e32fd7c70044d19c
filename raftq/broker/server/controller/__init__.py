"""Background work that brings replicas, leaders and partitions in line with the metadata.

`reconcile` runs on every node and drives `members`, `level_activation` and, after quorum loss, `forced_recovery`,
`lost_groups` and `replica_search`. The metadata leader runs `cluster_controller` (with `replica_plan`),
`queue_history` and `queue_expiry`. `leader_transfers` moves leaderships. `move_control` assembles
`partition_rebalance` and `placement_repair`, which plan and repair the moves of partitions between groups, and
`partition_moves` carries those out. Each queue group's leader runs `group_cleanup`. `legacy` reads the oldest stored
metadata.
"""
