"""The stateless HTTP front end: the Amazon SQS API, health and metrics.

    server          sockets, TLS and worker processes
    app             routes, the Host check and the health probes
    sqs/            the SQS API, in JSON and XML
    ui/             the dashboard
    protocol        limits on connections
    memory          limits on memory
    clients         the connections to a cluster or a federation
    metrics         Prometheus metrics
    usage_log       request totals by user and queue
    settings        configuration

Everything that outlives a request is stored in the cluster. Needs the extra `gateway`.
"""
