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
  - Start:
      - Concepts: concepts.md
      - Guarantees: GUARANTEES.md
      - Coming from another broker: guide/other-brokers.md
  - Use queues and logs:
      - Send and receive: guide/queues.md
      - Retries and dead letters: guide/retries.md
      - Order, priorities and fairness: guide/order.md
      - Delays, expiry and deduplication: guide/delays.md
      - Send to several services: guide/topics.md
      - Use raftq as a log: guide/log.md
      - Process messages exactly once: guide/transactions.md
      - Run workers: guide/workers.md
      - Connect, fork and close: guide/clients.md
      - Use Amazon SQS clients: guide/sqs.md
  - Embed:
      - Embed a node: guide/embedding.md
      - Run a service in several replicas: guide/embedding-replicas.md
  - Audit and analyze:
      - Audit a cluster: audit/audit.md
      - Archive the logs: audit/archive.md
      - Analyze waits and failures: audit/analyze.md
      - Stream, query and export with Spark: audit/spark.md
  - Measure:
      - Run a load and plan capacity: load.md
      - Benchmarks: benchmarks.md
  - Operate:
      - Deploy a cluster: operating/deploy.md
      - Containers and Kubernetes: operating/kubernetes.md
      - Secure a cluster: operating/security.md
      - Erase a customer's data: operating/erasure.md
      - Run a gateway and the dashboard: operating/gateway.md
      - Monitor a cluster: operating/monitoring.md
      - Scale a cluster: operating/scaling.md
      - Back up and restore: operating/backup.md
      - Standby sites and mirrors: operating/standby.md
      - Recover from failures: operating/recover.md
      - Upgrade a cluster: operating/upgrade.md
      - Use several clusters: operating/federation.md
  - Run tasks:
      - Tutorial: tasks/tutorial.md
      - Define and enqueue tasks: tasks/tasks.md
      - Follow a job: tasks/results.md
      - Handle failed jobs: tasks/failures.md
      - Schedule jobs: tasks/schedules.md
      - Run jobs in steps: tasks/flows.md
      - Deploy tasks: tasks/deploying.md
      - Tasks from another language: tasks/other-languages.md
      - Django: tasks/django.md
      - Celery: tasks/celery.md
  - Reference:
      - Commands: reference/commands.md
      - Python API: reference/api.md
      - Queue options: reference/queue-options.md
      - Node settings and variables: reference/settings.md
      - Limits: reference/limits.md
      - Errors: reference/errors.md
      - Metrics: reference/metrics.md
      - Log messages: reference/logs.md
      - Spark options and tables: reference/spark.md
      - Findings of an analysis: reference/analysis.md
      - Celery features: reference/celery.md
      - Reserved names: reference/reserved-names.md
  - Internals:
      - Architecture: ARCHITECTURE.md
      - Wire protocol: PROTOCOL.md
      - Storage format: STORAGE_FORMAT.md
      - Testing: developing/testing.md
      - Compatibility and releases: developing/compatibility.md
      - Design decisions: decisions/README.md
