"""A federation's registry, which the home cluster holds or spreads over shards.

    records      lookups, listings and changes of clusters and queues
    shards       the operations that change the ring, and those between shards
    forwarding   finds a name's owner, and gathers a page from all shards
    driver       the metadata leader sends the map and hands records over
    fence        a shard finds out that it was given up as lost
    links        requests to the other clusters

The state machines decide who owns a name (`metadata/handovers.py`). Nothing here is needed for safety,
except the fence, and that a listing must cover every name.
"""
