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
extra_css:
  - site.css
hooks:
  - tools/site_hooks.py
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
not_in_nav: | # Their index lists them.
  /decisions/0*.md
  /decisions/raft-divergence.md
nav:
  - raftq: index.md
  - Use queues:
      - Send and receive: guide/queues.md
      - Send to several services: guide/topics.md
      - Request and reply: guide/request-reply.md
      - Rewind one service: guide/seek.md
      - A message's life: guide/message-life.md
      - Run workers: guide/workers.md
      - Run handlers in processes: guide/workers/processes.md
      - Add hooks to a worker: guide/workers/hooks.md
      - Stop, restart and monitor workers: guide/workers/deploying.md
      - Retries and dead letters: guide/retries.md
      - Stop work on a lost message: guide/lost-messages.md
      - Keep order per key: guide/delivery.md
      - Prioritize messages: guide/priorities.md
      - Deduplicate messages: guide/deduplication.md
      - Limit a queue's size: guide/size-limits.md
      - Schedule messages: guide/scheduled.md
      - Recurring jobs: guide/recurring.md
      - Fair queues and delivery limits: guide/fair-queues.md
      - Process messages exactly once: guide/exactly-once.md
      - Connect, fork and close: guide/clients.md
      - Trace messages: guide/tracing.md
  - Use logs:
      - Use raftq as a log: guide/log.md
      - Keep the newest values of each key: guide/keep-last.md
      - Append with a condition: guide/appends.md
  - Embed:
      - Embed a node: guide/embedding.md
      - Run a service in several replicas: guide/embedding-replicas.md
      - Stop or remove an embedded node: guide/embedding-leave.md
      - Deploy and roll back a service: guide/embedding-upgrades.md
      - Run work in only one replica: guide/leader-only-work.md
      - Keep replicated state in memory: guide/replicated-state.md
      - Test with pytest: guide/pytest.md
  - Evaluate:
      - Coming from another broker: peers.md
      - Switch to raftq: switching.md
      - Benchmarks: benchmarks.md
      - Guarantees: GUARANTEES.md
  - Audit:
      - Audit a cluster: guide/audit.md
      - See a message's history: guide/history.md
      - Analyze waits and failures: guide/analyze.md
      - Report on a month every night: guide/analyze-tables.md
      - Query the logs with Spark: guide/query-logs.md
      - Export messages: guide/export.md
      - Replay messages: guide/replay.md
      - Try other numbers of workers: guide/replay-consumers.md
  - Use tasks:
      - Tutorial: guide/tutorial.md
      - Run tasks: guide/tasks.md
      - Pass typed values: guide/tasks/values.md
      - Set up what tasks need: guide/tasks/set-up.md
      - Test tasks: guide/tasks/testing.md
      - Get a job's result: guide/tasks/results.md
      - Run a task later, or on a schedule: guide/tasks/schedules.md
      - Enqueue many jobs, or after a commit: guide/tasks/batches.md
      - Run jobs in steps: guide/tasks/flows.md
      - Keep jobs from piling up: guide/tasks/unique.md
      - Cancel a job: guide/tasks/cancelling.md
      - Abort a running job: guide/tasks/aborting.md
      - Show a long job's progress, and resume it: guide/tasks/progress.md
      - Enqueue another service's task: guide/tasks/remote.md
      - Use tasks and topics from another language: guide/tasks/other-languages.md
      - Retry a task, and limit its time: guide/tasks/retries.md
      - Be told when a job fails: guide/tasks/failures.md
      - Check that a job ran: guide/tasks/watching.md
      - Find and retry failed jobs: guide/tasks/failed-jobs.md
      - Deploy tasks: guide/tasks/deploying.md
      - Check a deploy: guide/tasks/checking.md
      - Run tasks with an embedded node: guide/tasks/embedded.md
  - Protect:
      - Users and permissions: guide/security.md
      - Secure a running cluster: guide/secure-running.md
      - Encrypt messages: guide/encryption.md
      - Erase a customer's data: guide/erasure.md
  - Integrate:
      - Run Django tasks: guide/django.md
      - Set a Django task's options: guide/django/options.md
      - Get a Django task's result: guide/django/results.md
      - Use raftq with Celery: guide/celery.md
      - Set Celery's poison tasks aside: guide/celery/dead-letters.md
      - Limit rates across Celery workers: guide/celery/limits.md
      - Use Amazon SQS clients: guide/sqs.md
      - Use an AWS SDK: guide/sqs-sdks.md
      - Use the eventsourcing library: guide/eventsourcing.md
      - Process queues with Spark: guide/spark.md
  - Operate:
      - Run a cluster: operating/local-cluster.md
      - Deploy on a single server: operating/single-server.md
      - Deploy on three machines: operating/deploy.md
      - Run in containers: operating/containers.md
      - Run on Kubernetes: operating/kubernetes.md
      - Scale workers on Kubernetes: operating/scale-workers.md
      - TLS: operating/tls.md
      - Run gateways: operating/gateway.md
      - Check a cluster: operating/check.md
      - Monitor a cluster: operating/monitoring.md
      - Dashboard: operating/dashboard.md
      - Operate one service: operating/subscriptions.md
      - Why is my queue not moving?: operating/why-is-my-queue-not-moving.md
      - Grow and shrink a cluster: operating/scaling.md
      - Use more cores: operating/cores.md
      - Add a machine: operating/add-machine.md
      - Plan capacity and disk space: operating/capacity.md
      - Generate a load from several machines: operating/load-on-spark.md
      - Share a cluster between tenants: operating/tenants.md
  - Back up and recover:
      - Handle failures: operating/losses.md
      - Replace a node: operating/replace-node.md
      - Recover from quorum loss: operating/recover.md
      - Back up and restore: operating/backup.md
      - Back up a stopped cluster: operating/cold-backup.md
      - Archive the logs: operating/archive.md
      - Audit a log archive: operating/audit-archive.md
      - A standby site: operating/standby.md
      - Switch between sites: operating/switch-sites.md
  - Federate:
      - Use several clusters: operating/federation.md
      - Mirror a queue: operating/mirror.md
      - Shard a federation's registry: operating/shards.md
  - Upgrade:
      - Upgrade a cluster: operating/upgrade.md
  - Reference:
      - Commands: reference/commands.md
      - Python API: reference/api.md
      - Queue options: reference/queue-options.md
      - Node settings and environment variables: reference/settings.md
      - Limits: reference/limits.md
      - Feature levels: reference/levels.md
      - Errors: reference/errors.md
      - Metrics: reference/metrics.md
      - Log messages: reference/logs.md
      - Durations, sizes and files: reference/input.md
      - Differences from Amazon SQS: reference/sqs.md
      - Reserved names: reference/reserved-names.md
      - Glossary: GLOSSARY.md
  - Behavior in detail:
      - Queue behavior: reference/queues.md
      - Appends and trims: reference/appends.md
      - Worker behavior: reference/workers.md
      - Task behavior: reference/tasks.md
      - The deploy check: reference/deploy-check.md
      - Aborts and progress: reference/aborts.md
      - Flows: reference/flows.md
      - Views of jobs: reference/job-views.md
      - Client behavior: reference/clients.md
      - The outbox example: reference/outbox.md
      - The Django backend: reference/django.md
      - The Celery transport: reference/celery.md
      - The Spark connector: reference/spark.md
      - The figures and tables of an analysis: reference/analysis.md
      - The findings of an analysis: reference/findings.md
      - Audits, tables and history: reference/audit.md
      - Log archives: reference/archive.md
      - Access control and connection limits: reference/security.md
      - Erasure: reference/erasure.md
      - Cluster behavior: reference/cluster.md
      - Rare failures and recoveries: reference/recovery.md
      - What metrics and alerts mean: reference/monitoring.md
      - Dashboard behavior: reference/dashboard.md
      - Gateway behavior: reference/gateway.md
      - Certificates and TLS errors: reference/tls.md
      - The Helm chart: reference/kubernetes.md
      - Memory, disk and other resources: reference/resources.md
      - What can delay a send: reference/backpressure.md
      - Bounds on deep queues: reference/bounds.md
      - Backup and standby behavior: reference/backup.md
      - Federation behavior: reference/federation.md
      - Load tests: reference/load.md
      - The search for the highest rate: reference/rate-search.md
      - Workload files: reference/workload-files.md
  - Internals:
      - Architecture: ARCHITECTURE.md
      - Vocabulary: VOCABULARY.md
      - Wire protocol: PROTOCOL.md
      - Storage format: STORAGE_FORMAT.md
      - Simulator: simulator.md
      - Simulated workloads: simulator/workloads.md
      - Simulated tasks: simulator/tasks.md
      - Simulated time bounds: simulator/timing.md
      - Chaos testing: chaos.md
      - Model checking: model.md
      - Design decisions: decisions/README.md
  - Develop:
      - Tests and tools: developing/testing.md
      - Stay compatible: developing/compatibility.md
      - Add a queue option: developing/queue-option.md
      - Prove a guarantee: developing/guarantees.md
      - Make a release: developing/releasing.md
