"""Moves a partition from one group to another. Backups and standbys copy it by the same means.

A partition is its batches, which are large and never change, and its state, which changes with every
delivery. So the batches are copied while the source serves, and clients wait only for the state.
Each step is a MOVE command, and a `TransitRecord` records the phase that it has reached in one group:

    source                          target
    (in service)                    BEGIN                        -> COPYING
                                    BATCHES ...
    FENCE    -> FENCED              BATCHES, STATE ..., LOAD ...
                                    VERIFY                       -> VERIFIED
    ---------------- the metadata decides to switch ------------------------
    DEPART   -> GONE                ACTIVATE                     -> in service
    ---------------- or to cancel, at any earlier point --------------------
    UNFENCE  -> in service          ABORT                        -> GONE

A backup takes the state without a fence, and a restore imports it. A standby is an import that stays in
COPYING, and takes one state after another until it is promoted. Decisions 0019 to 0021 give the reasons.

Rules:

1. A partition in transit is not in `QueueGroupState.partitions`. Otherwise an ack or a timer could change it after
   its state was copied, and the change would be lost. Apply cannot refuse a publish, so admission defers
   publishes as soon as FENCE enters the log, and refuses them once it is applied.
2. Every step can be repeated, because a new leader does not know how far the last one came.
3. Ids of moves ascend, and a group remembers the last one that ended for each partition. Otherwise a late
   FENCE or BEGIN would start a cancelled move, which nobody would end.
4. Whatever can refuse an import does so by VERIFY. After the switch, the source deletes its copy.
5. Each import raises the partition's count of moves (`arrival`), by which the log indexes its batches. Otherwise
   they would be confused with those that an earlier time in this group, or a cancelled import, left there.
6. Replicas decode a state at their own pace, so a command that needs the result first finishes the
   decoding. Otherwise they would decide differently.

    dispatch                     applies MOVE, and keeps other commands from partitions in transit
    source_steps, target_steps   the steps on each side
    standby_steps                the steps of a standby, and its promotion
    backups                      capturing the state for a backup, and how it becomes importable
    loading                      decodes a state, and puts it into service
    rebase                       adapts it to this group's sessions, log indexes and log time
    guests                       the proxies of sessions, which move with a partition
    lost_messages                in a forced recovery, gives up messages that no replica has
    pieces, state_stream         the formats of batches and state
"""
