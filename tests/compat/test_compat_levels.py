"""Goal: a released rule keeps its feature level, because old entries replay under it."""

from compat_processes import LAST_LEVEL

from raftq.base import levels
from raftq.base.limits import FEATURE_LEVEL

RELEASED = {
    1: "BASE",
    2: """
        EVICTION FEDERATION GROWTH LEADER_ANNOUNCEMENTS LEASES MINIMUM_SEQUENCES NAMED_LEVELS
        PARTITION_SIZE PREFETCH REPEAT_MARKS REVERSE_DIALS SCALING USERS
    """,
    3: """
        ABANDONED_GROUPS BACKLOGS_IN_STEPS BACKUPS BULK_PRIORITIES CHUNKED_SNAPSHOTS
        CLEANUP_IN_STEPS CLOCK_LEADS DELETION_COUNTS EXPIRY_ON_ARRIVAL FAIR_QUEUES FORWARDER_OWNERS
        FORWARDING_USERS IN_FLIGHT_LIMIT LINEAGE MIRROR_HOLDS MISSING_TARGETS ORIGINS
        PARTITION_MOVES QUEUE_HISTORY RECEIVER_COUNTS RECOVERY_SESSION_IDS RELEASES_IN_STEPS
        RELOCATION REPLICA_SURVEYS SQS_SEMANTICS STANDBYS STORED_DELIVERIES SWEEPS TENANTS
        TIMERS_IN_STEPS TRANSACTION_RECORDS WIDE_RECOVERIES
    """,
    4: "DEDUP_LOOKUPS MANY_QUEUES QUIET_GROUPS REGISTRY_SHARDS STOP_NOTICES",
    5: """
        CLEANUP FAILURE_COUNTS KEPT_FILES KEY_INDEX QUEUE_WIDE_SUBSCRIPTIONS REGISTRY_NAMES TUNNELS
    """,
    6: "ERASURE READY_CANCELS REMOVAL SEQUENCE_GAPS SPLIT_BATCHES",
    7: "FILTERS SUBSCRIPTION_GRANTS",
    8: """
        BULK_EXPIRY FILTER_CHANGES FULL_KEY_SCANS HOST_PLANNING JOINT_MOVES SCATTERED_JOINS WAKES
    """,
    9: "ENDED_HOLDS EVERY_LOG LASTING_FLOORS LOST_DEDUP_IDS LOST_USER_IDS SPARED_REDRIVES",
}
RULES = {name: rule for name, rule in vars(levels).items() if isinstance(rule, levels.Rule)}


def test_released_rules_keep_their_levels_and_get_no_company():
    """A rule that no stored data depends on is deleted once no node can run below its level."""
    released = {name: level for level, names in RELEASED.items() for name in names.split()}
    assert max(RELEASED) == LAST_LEVEL
    for name, rule in RULES.items():
        if name in released:
            assert rule.level == released[name], name
        else:
            assert rule.level > LAST_LEVEL, name


def test_every_rule_is_at_a_supported_level():
    assert {rule.level for rule in RULES.values()} <= set(range(1, FEATURE_LEVEL + 1))


def test_a_rule_applies_from_its_level():
    rule = levels.Rule(3, "backups", is_plural=True)
    assert [rule.at(level) for level in (2, 3, 4)] == [False, True, True]
    raises = [(1, 2), (1, 3), (2, 4), (3, 3), (3, 4)]
    assert [each for each in raises if rule.begins(*each)] == [(1, 3), (2, 4)]
    assert rule.requirement == "backups need feature level 3"
