"""Serves a federation's registry: the table of its clusters, and of which of them have each queue.

A federation is several independent clusters behind one name. One of them, the home cluster, stores the
registry in its metadata, or spreads it by consistent hashing (the ring) over members that serve as shards.
The shard map lists them.

    records      lookups, listings and changes of clusters and queues
    shards       the operations that change the ring, and those between shards
    forwarding   finds a name's owner, and gathers a page from all shards
    driver       the metadata leader sends the map and transfers records
    fence        a shard finds out that it was given up as lost
    links        requests to the other clusters

The state machines decide who owns a name (`broker/metadata/handovers.py`). Nothing here is needed for safety,
except the fence, and that a listing must cover every name.
"""
