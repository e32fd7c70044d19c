"""Other brokers, beside which `raftq bench compare` measures raftq: one file a broker.

    peer         what a broker has to do to be compared: start, prepare, connect, consume, stop
    processes    a broker's processes: started, counted and ended
    ours         raftq itself, through its public client
    ours_wire    raftq through a minimal protocol driver
    rabbitmq, nats, nats_new, kafka      their clusters and queues
    *_client, client_link                publishers and consumers on their client libraries
    generators   the vendors' load generators
    ordered      the base of minimal drivers, for brokers that respond in order:
    redis                the protocol of Redis, and its streams
    syncobj, syncobj_node        a queue made with pysyncobj, and the program that serves it
    registry     all of them, and how their programs come here

    load         publishing and draining through any protocol

Rules

1. The same work for all: three nodes on loopback, every message on all three, an acknowledgement
   for every message, and the durability of that acknowledgement said beside each figure.
2. A broker is driven by its own client, with the batching that serves it best. Where that client is
   the limit, the vendor's load generator runs too.
3. A broker runs as its package makes it, apart from addresses, directories and the size of the
   cluster. What else a file here changes, it says why.
4. Nothing of this machine changes: own ports, own temporary directories, and no service that a
   package brings is used, started or stopped.
"""
