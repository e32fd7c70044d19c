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
      - Options and calls: guide/queues.md
      - Share work among workers: guide/work-queue.md
      - Run workers: guide/workers.md
      - Trace messages: guide/tracing.md
      - Send from a database transaction: guide/outbox.md
      - Use Amazon SQS clients: guide/sqs.md
      - Keep order per key: guide/order-per-key.md
      - Retain and replay a log: guide/log.md
      - Process messages exactly once: guide/exactly-once.md
      - Retries and dead letters: guide/retries.md
      - Schedule messages: guide/scheduled.md
      - Prioritize messages: guide/priorities.md
      - Fair queues and delivery limits: guide/fair-queues.md
      - Limit a queue's size: guide/bounded-queues.md
      - Deduplicate messages: guide/deduplication.md
      - Connect, fork and close: guide/clients.md
      - Users and permissions: guide/security.md
      - Encrypt messages: guide/encryption.md
  - In a Python service:
      - Embed a node: guide/embedding.md
      - Test with pytest: guide/pytest.md
      - Run Django tasks: guide/django.md
      - Use raftq with Celery: guide/celery.md
  - Evaluate:
      - Common queue problems: guide/pains.md
      - Compare with other brokers: guide/peers.md
      - Benchmarks: benchmarks.md
      - Measure what features cost: feature-costs.md
      - Guarantees: GUARANTEES.md
  - Audit and analyze:
      - Message history: guide/past.md
      - Audit a cluster: guide/audit.md
      - Spark tutorial: guide/spark-tutorial.md
      - Read and write queues with Spark: guide/spark.md
      - Export and replay: guide/replay.md
  - Operate:
      - Run a cluster: operating/local-cluster.md
      - Deploy on three machines: operating/deploy.md
      - Run in containers: operating/containers.md
      - Run on Kubernetes: operating/kubernetes.md
      - Scale workers on Kubernetes: operating/autoscaling.md
      - Monitor a cluster: operating/monitoring.md
      - Dashboard: operating/dashboard.md
      - Why is my queue not moving?: operating/why-is-my-queue-not-moving.md
      - TLS: operating/tls.md
      - Run gateways: operating/gateway.md
      - Secure a running cluster: operating/secure-a-cluster.md
      - Addresses, NAT and DNS: operating/addresses.md
      - Copies, restores and moves: operating/copies.md
      - Wrong clocks: operating/clocks.md
      - Handle failures: operating/losses.md
      - Upgrade a cluster: operating/upgrade.md
      - Grow and shrink a cluster: operating/scaling.md
      - Move partitions: operating/partition-moves.md
      - Back up and restore: operating/backup.md
      - A standby site: operating/standby.md
      - Use S3: operating/s3.md
      - Use several clusters: operating/federation.md
      - Shard the registry: operating/registry-shards.md
      - Replace a node: operating/replace-a-node.md
      - Recover from quorum loss: operating/recover-a-majority.md
      - Disk space and retention: operating/space.md
      - Plan capacity: operating/capacity.md
      - Share a cluster between tenants: operating/tenants.md
      - Replica catch-up: operating/catching-up.md
      - Chaos testing: operating/chaos.md
  - Reference:
      - Commands: reference/commands.md
      - Queue options: reference/queue-options.md
      - Node settings and environment variables: reference/settings.md
      - Limits: reference/limits.md
      - Metrics: reference/metrics.md
      - Log messages: reference/logs.md
      - Durations, sizes and files: reference/input.md
      - Python API: reference/api.md
      - Errors: reference/errors.md
      - Differences from Amazon SQS: reference/sqs.md
      - Vocabulary: VOCABULARY.md
      - Wire protocol: PROTOCOL.md
      - Storage format: STORAGE_FORMAT.md
  - Internals:
      - Architecture: ARCHITECTURE.md
      - Simulator: simulator.md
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
      - Differences from the Raft paper: decisions/raft-divergence.md
