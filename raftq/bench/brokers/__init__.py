"""A driver for each broker that `raftq bench compare` measures.

    driver                    the driver interface: start, prepare, connect, consume, stop
    job_queue                 the interface of a queue as an application uses it, for raftq and RabbitMQ
    driver_registry           all drivers, and how their programs are installed
    broker_processes          starts, measures and stops a broker's processes
    load_generation           publishes and drains through any driver, or with a vendor's load generator
    raftq_client, raftq_wire  raftq through its public client, and a minimal protocol driver
    rabbitmq, nats, kafka     those brokers, with their client libraries
    ordered                   the base of minimal drivers for brokers that respond in order
    redis                     Redis streams
    syncobj, syncobj_node     a queue built on pysyncobj, and the program that serves it
    elasticmq                 a server and a minimal client for the SQS workload
    maven                     fetches the jars of Kafka and ElasticMQ

Rules

1. All brokers do the same work: three nodes on loopback, every message replicated to all three and
   acknowledged. Each figure states how durable that acknowledgement is.
2. A broker is driven by its own client, with the batching that serves it best. Where that client is
   the bottleneck, the vendor's load generator runs too.
3. A broker runs with its package's defaults, apart from addresses, directories and cluster size.
   A driver gives the reason for any other change.
4. Drivers use their own ports and temporary directories, and never touch a system service.
"""
