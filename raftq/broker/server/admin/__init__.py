"""The handlers of CONTROL operations: queue and cluster administration, status and diagnostics.

queues            queues, queue_names, colocation, create_pacing, declared_config, growth, federation, schedules
their contents    messages, sweep, originals, offsets, all_readers, waking, chosen_messages, deaths
sessions          sessions, tenants
cluster           cluster, join, discovery, scaling, abandon, stop_notices, feature_level
partition moves   partition_moves, partition_export, partition_import, departures, move_steps, move_checks,
                  damage_check
inspection        status, racks, cluster_facts, trial, describe, moved_erasure, queue_stats, keys, paging
of messages       message_details, message_states, message_status, forgotten_outcomes
of Raft logs      log_export, log_lease_operations
`queue why`       why, reasons, limit_reasons, topic_reasons, oldest_message, oldest_reasons
in one group      group_operations, group_description, subscription_status
consumers         consumer_list, holders
"""
