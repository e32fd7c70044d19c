"""The stateless HTTP front end: the Amazon SQS API, health and metrics.

    server, supervisor            sockets, TLS and worker processes; restarting those
    app                           routes
    sqs/                          the SQS API, in JSON and XML
    ui/                           the dashboard
    protocol, memory, hosts, tls  limits on connections and memory, the Host check, the certificate
    clients, federation, listing  the connections to a cluster or a federation, and its queue names
    readiness, metrics, usage     the health check, Prometheus metrics and the usage log
    originals                     finds the first message that was sent with a dedup id
    settings                      configuration

Everything that outlives a request is stored in the cluster. Needs the extra `gateway`.
"""
