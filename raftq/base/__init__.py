"""What nodes, clients and tools share. A single module is here only if several parts use it.

    env             clock, disk, network and randomness: real, or replaced by the simulator
    batch           the format of messages, from the producer to the disk and the consumer
    wire            the binary TCP protocol
    placement       which partition, group and node gets what
    filters         subscription filters
    security        permissions, credentials and rate limits
    observability   logs, metrics and health checks
    text            values as people type and read them

Start with `ids`, `limits` and `levels` among the single modules.
"""
