"""The handlers of CONTROL operations: queue and cluster administration, status and diagnostics.

queues            queue_operations, queue_growth, federation_operations, schedule_operations
their contents    queue_contents, offset_operations, message_changes, death_reports
sessions          session_operations
cluster           join, seed_discovery, scaling_operations, abandon
partition moves   move_operations, partition_export, partition_import
inspection        cluster_status, cluster_check, describe_queue, queue_stats, fair_keys, consumer_list, reply_pages
of messages       message_status
of Raft logs      log_export
`queue why`       why, why_reasons, oldest_message
in one group      group_operations, group_description
"""
