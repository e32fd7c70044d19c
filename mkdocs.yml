# `tools/check docs` builds this site strictly: a broken link or a page missing from nav is an error.
site_name: raftq
site_description: A Raft-replicated log store with a queue layer
docs_dir: docs
site_dir: site
use_directory_urls: false # The site can be read from a folder, without a web server.
theme:
  name: readthedocs
  highlightjs: false # Nothing is fetched from other hosts.
  include_homepage_in_sidebar: true
plugins:
  - search
validation:
  nav:
    not_found: warn
    omitted_files: warn
  links:
    not_found: warn
    anchors: warn
    absolute_links: warn
    unrecognized_links: warn
markdown_extensions:
  - tables
  - fenced_code
  - toc:
      permalink: true
nav:
  - raftq: index.md
  - Use queues:
      - Tutorial: guide/tutorial.md
      - Send and receive: guide/queues.md
      - Run workers: guide/workers.md
      - Retries and dead letters: guide/retries.md
      - Order, priorities, duplicates and size: guide/delivery.md
      - Schedule messages: guide/scheduled.md
      - Fair queues and delivery limits: guide/fair-queues.md
      - Process messages exactly once: guide/exactly-once.md
      - Use raftq as a log: guide/log.md
      - Connect, fork and close: guide/clients.md
      - Users, permissions and encryption: guide/security.md
      - Erase a customer's data: guide/erasure.md
  - Use tasks:
      - Run tasks: guide/tasks.md
      - Pass typed values: guide/tasks/values.md
      - Retry a task, and limit its time: guide/tasks/retries.md
      - Be told when a job fails: guide/tasks/failures.md
      - Run a task later, or on a schedule: guide/tasks/schedules.md
      - Enqueue many jobs, or after a commit: guide/tasks/batches.md
      - Keep jobs from piling up: guide/tasks/unique.md
      - Get a job's result: guide/tasks/results.md
      - Find and mend failed jobs: guide/tasks/mending.md
      - Cancel a job: guide/tasks/cancelling.md
      - Set up what tasks need: guide/tasks/set-up.md
      - Test tasks: guide/tasks/testing.md
      - Deploy tasks: guide/tasks/deploying.md
      - Run tasks with an embedded node: guide/tasks/embedded.md
  - Integrate:
      - Embed a node: guide/embedding.md
      - Run Django tasks: guide/django.md
      - Use raftq with Celery: guide/celery.md
      - Use Amazon SQS clients: guide/sqs.md
      - Process queues with Spark: guide/spark.md
  - Operate:
      - Run a cluster: operating/local-cluster.md
      - Deploy on three machines: operating/deploy.md
      - Run in containers: operating/containers.md
      - Run on Kubernetes: operating/kubernetes.md
      - TLS: operating/tls.md
      - Run gateways: operating/gateway.md
      - Monitor a cluster: operating/monitoring.md
      - Dashboard: operating/dashboard.md
      - Why is my queue not moving?: operating/why-is-my-queue-not-moving.md
      - Handle failures: operating/losses.md
      - Back up and restore: operating/backup.md
      - Archive the logs: operating/archive.md
      - A standby site: operating/standby.md
      - Upgrade a cluster: operating/upgrade.md
      - Grow and shrink a cluster: operating/scaling.md
      - Plan capacity and disk space: operating/capacity.md
      - Share a cluster between tenants: operating/tenants.md
      - Use several clusters: operating/federation.md
  - Audit:
      - Audit a cluster: guide/audit.md
      - Analyze waits and failures: guide/analyze.md
      - Report on a month every night: guide/analyze-tables.md
      - Export and replay: guide/replay.md
  - Evaluate:
      - Coming from another broker: guide/peers.md
      - Benchmarks: benchmarks.md
      - Guarantees: GUARANTEES.md
  - Reference:
      - Commands: reference/commands.md
      - Python API: reference/api.md
      - Queue options: reference/queue-options.md
      - Node settings and environment variables: reference/settings.md
      - Limits: reference/limits.md
      - Errors: reference/errors.md
      - Metrics: reference/metrics.md
      - Log messages: reference/logs.md
      - Durations, sizes and files: reference/input.md
      - Differences from Amazon SQS: reference/sqs.md
      - Vocabulary: VOCABULARY.md
  - Behavior in detail:
      - Queue behavior: reference/queues.md
      - Appends and trims: reference/appends.md
      - Worker behavior: reference/workers.md
      - Task behavior: reference/tasks.md
      - Client behavior: reference/clients.md
      - The outbox example: reference/outbox.md
      - The Celery transport: reference/celery.md
      - The Spark connector: reference/spark.md
      - The figures and tables of an analysis: reference/analysis.md
      - The findings of an analysis: reference/findings.md
      - Audits, tables and history: reference/audit.md
      - Log archives: reference/archive.md
      - Access control and connection limits: reference/security.md
      - Erasure: reference/erasure.md
      - Cluster behavior: reference/cluster.md
      - Memory, disk and other resources: reference/resources.md
      - Backup and standby behavior: reference/backup.md
      - Federation behavior: reference/federation.md
  - Internals:
      - Architecture: ARCHITECTURE.md
      - Wire protocol: PROTOCOL.md
      - Storage format: STORAGE_FORMAT.md
      - Simulator: simulator.md
      - Chaos testing: chaos.md
      - Model checking: model.md
  - Decisions:
      - Design decisions: decisions/README.md
      - 0001 Use our own Raft core for durable state: decisions/0001-own-core-and-presence.md
      - 0002 Use a 128-byte batch header: decisions/0002-batch-header-of-128-bytes.md
      - 0003 Choose segment preallocation by write rate: decisions/0003-the-path-measured.md
      - 0004 Compact logs with patch files: decisions/0004-letting-go.md
      - 0005 Isolate pysyncobj for the node status table: decisions/0005-presence-board.md
      - 0006 Validate transactions before appending them: decisions/0006-transactions-judged-before-the-log.md
      - 0007 Ship benchmark drivers in the package: decisions/0007-peers-inside-the-package.md
      - 0008 Create an elastic queue's partitions up front: decisions/0008-elastic-queues-open-partitions.md
      - 0009 Do not compile the Python code: decisions/0009-not-compiled.md
      - 0010 Coalesce small publishes: decisions/0010-coalesced-publishes.md
      - 0011 Replicate before writing the leader's log: decisions/0011-followers-hear-first.md
      - 0012 Defer followers that the quorum does not need: decisions/0012-two-of-three-first.md
      - 0013 Confirm clock jumps on each node: decisions/0013-wrong-clocks.md
      - 0014 Peers recognize copies of a member: decisions/0014-copies-of-a-member.md
      - 0015 Store SQS behaviour as a queue option: decisions/0015-sqs-semantics.md
      - 0016 Deliver in the entry that publishes: decisions/0016-standing-credit.md
      - 0017 Let acks share the next log entry: decisions/0017-lazy-acks.md
      - 0018 Save and load large state in steps: decisions/0018-snapshots-in-steps.md
      - 0019 Partition moves: decisions/0019-partition-moves.md
      - 0020 Online backup: decisions/0020-online-backup.md
      - 0021 Standby site: decisions/0021-standby-site.md
      - 0022 Fair queues and limits: decisions/0022-fair-queues-and-limits.md
      - 0023 Slow is not dead: decisions/0023-slow-is-not-dead.md
      - 0024 One dispatcher: decisions/0024-one-dispatcher.md
      - 0025 One scheduler: decisions/0025-one-scheduler.md
      - 0026 Early responses: decisions/0026-early-responses.md
      - 0027 Quiet when idle: decisions/0027-quiet-when-idle.md
      - 0028 Upgrades on Kubernetes: decisions/0028-upgrades-on-kubernetes.md
      - 0029 One thread reads: decisions/0029-one-thread-reads.md
      - 0030 A sharded registry: decisions/0030-a-sharded-registry.md
      - 0031 Whole subscriptions: decisions/0031-whole-subscriptions.md
      - 0032 Tunnels: decisions/0032-tunnels.md
      - 0033 Kept files: decisions/0033-kept-files.md
      - 0034 Audits by interval: decisions/0034-audits-by-interval.md
      - 0035 Conditional appends: decisions/0035-conditional-appends.md
      - 0036 The key index: decisions/0036-key-index.md
      - 0037 The archive's chain: decisions/0037-archive-chain.md
      - 0038 The buffer budget: decisions/0038-buffer-budget.md
      - 0039 Overload: decisions/0039-overload.md
      - 0040 The Django outbox: decisions/0040-django-outbox.md
      - 0041 Shared commits: decisions/0041-shared-commits.md
      - 0042 Removing messages: decisions/0042-removing-messages.md
      - 0043 Results before acks: decisions/0043-results-before-acks.md
      - 0044 Waiting for messages: decisions/0044-waiting-for-messages.md
      - 0045 Saved tables: decisions/0045-saved-tables.md
      - Differences from the Raft paper: decisions/raft-divergence.md
