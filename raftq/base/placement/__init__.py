"""Placement of messages on partitions, partitions on groups and replicas on nodes. Pure functions.

- `partitioner` maps a key to a partition by jump consistent hash, identically in every producer.
  When a queue grows from n to n + 1 partitions, 1 / (n + 1) of the keys move, all to the new
  partition, so only their per-key order needs protecting.
- `ring` proposes a group for a new partition, by consistent hashing with virtual nodes and bounded
  loads. The metadata group stores the choice. A changed ring moves nothing; it only proposes
  differently for about 1 / n of the partitions.
- `spread` places a new group's replicas across as many racks as possible, least loaded nodes first.
- `quorum` tells whether a group's voters have a majority.
- `replica_planner` computes later moves of replicas and leaders, and `partition_planner` those of partitions.
- `federation_layout` has the records of queues that span several clusters. It maps a key to a cluster, and a
  queue's name to the cluster that holds its record.

Rules
1. Equal inputs give equal results in every process: no iteration over sets, no floats and no
   randomness. Golden vectors in the tests pin the hashes.
2. No state that could change a result is kept between calls.
3. Nothing here reads stored state or carries out a move.

Sources: Karger, Lehman, Leighton, Panigrahy, Levine, Lewin: "Consistent Hashing and Random Trees",
STOC 1997 (the ring; virtual nodes are its copies of a bucket). Mirrokni, Thorup, Zadimoghaddam:
"Consistent Hashing with Bounded Loads", 2016 (no bin above c times the average; an overfull one
passes on to the next on the ring). Lamping, Veach: "A Fast, Minimal Memory, Consistent Hash
Algorithm", 2014 (jump). Thaler, Ravishankar: "Using Name-Based Mappings to Increase Hit Rates",
1998 (highest random weight, which breaks ties between equal nodes).
"""

from raftq.base.placement.partitioner import partition_for, partition_of_hash
from raftq.base.placement.ring import Ring
from raftq.base.placement.spread import Candidate, choose_nodes

__all__ = ["Candidate", "Ring", "choose_nodes", "partition_for", "partition_of_hash"]
