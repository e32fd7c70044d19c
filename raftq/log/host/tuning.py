"""A node's tunable thresholds and intervals, with the production defaults.

Simulations use small values, so that hourly events happen in every run. Nodes may differ: even with
different `checkpoint_entries`, digests are compared only at equal indexes.
"""

from dataclasses import dataclass
from typing import Final

from raftq.base.limits import (
    CHECKPOINT_ENTRIES,
    CLOCK_CONFIRM_US,
    EXPIRE_EVERY_US,
    LEVEL_WAIT_US,
    LOG_ENTRIES,
    LOG_LIVE_BATCHES,
    MIB,
    PARTITION_BYTES,
    REBALANCE_DELAY_US,
    RETENTION_EVERY_US,
    SECOND,
    SNAPSHOT_EVERY_BYTES,
    SNAPSHOT_EVERY_ENTRIES,
)
from raftq.base.text.parsing import Duration, Size, parse_duration, parse_size
from raftq.errors import InvalidArgument
from raftq.log.raft.timing import DEFAULT_TIMING, Timing
from raftq.log.storage.sizes import DEFAULT_SIZES, Sizes


@dataclass(frozen=True, slots=True)
class Tuning:
    """When groups take snapshots, compute digests and compact, and how large their files are."""

    snapshot_entries: int = SNAPSHOT_EVERY_ENTRIES
    snapshot_bytes: int = SNAPSHOT_EVERY_BYTES
    """A snapshot is taken when the log since the last one exceeds either limit."""

    snapshot_apply_cost: int = 100_000
    """One is also taken when replaying that log would cost this much (`machine.Costed`), and it far less."""

    large_snapshot_bytes: int = 32 * MIB
    """Each doubling of a snapshot from this size on doubles `snapshot_entries` and `checkpoint_entries`."""

    checkpoint_entries: int = CHECKPOINT_ENTRIES
    retention_us: int = RETENTION_EVERY_US
    """How often to check for entries to compact. A new snapshot also triggers a check."""

    expire_us: int = EXPIRE_EVERY_US
    partition_bytes: int = PARTITION_BYTES
    """The target bytes per second of each partition, for a queue that adds partitions by itself."""

    calm_us: int = REBALANCE_DELAY_US
    """How long all leaders must be stable before leadership is rebalanced."""

    clock_confirm_us: int = CLOCK_CONFIRM_US
    """How long a jump of the wall clock must last to take effect."""

    level_wait_us: int = LEVEL_WAIT_US
    """How long the cluster must have met nothing of the last release before it takes the newest feature level."""

    sizes: Sizes = DEFAULT_SIZES

    metrics_max_queues: int = 1_000
    """Queues with metrics of their own; newer ones are summed under one label."""

    timing: Timing = DEFAULT_TIMING

    live_batches: int = LOG_LIVE_BATCHES
    log_entries: int = LOG_ENTRIES
    """Beyond this or `live_batches`, the log is truncated even past messages that are still needed."""

    erase_within_us: int = 0
    """How soon unneeded messages must leave the files of this node's groups; 0 sets no deadline."""

    @property
    def slowdown(self) -> float:
        """How many times longer than by default a node waits for its peers; at least 1."""
        return max(self.timing.election_min / DEFAULT_TIMING.election_min, 1.0)


DEFAULT_TUNING: Final = Tuning()
_ERASURE_SECONDS_MAX: Final = 365 * 86_400


def read_tuning(
    election_timeout: Duration | None,
    heartbeat_interval: Duration | None,
    metrics_max_queues: int | None,
    audit_retention_bytes: Size | None = None,
    erase_within: Duration | None = None,
) -> Tuning:
    """The tuning for a node's settings; None is the default.

    Raises: InvalidArgument.
    """
    election = DEFAULT_TIMING.election_min
    if election_timeout is not None:
        election = _us(election_timeout, "election_timeout", 0.1, 30)
    heartbeat = Timing(election_min=election).scaled(DEFAULT_TIMING.heartbeat)
    if heartbeat_interval is not None:
        heartbeat = _us(heartbeat_interval, "heartbeat_interval", 0.01, 10)
    if election < 3 * heartbeat:
        raise InvalidArgument(
            f"election_timeout ({election / SECOND:g} s) must be at least three times "
            f"heartbeat_interval ({heartbeat / SECOND:g} s)"
        )
    if metrics_max_queues is None:
        metrics_max_queues = DEFAULT_TUNING.metrics_max_queues
    if type(metrics_max_queues) is not int or metrics_max_queues < 0:
        raise InvalidArgument(f"metrics_max_queues must be 0 or more, not {metrics_max_queues!r:.100}")
    sizes = DEFAULT_SIZES
    if audit_retention_bytes is not None:
        sizes = Sizes(audit_bytes=parse_size(audit_retention_bytes, "audit_retention_bytes"))
        if isinstance(audit_retention_bytes, bool) or not 0 < sizes.audit_bytes <= 1 << 50:
            raise InvalidArgument("audit_retention_bytes must be 1 byte to 1 PiB")
    return Tuning(
        sizes=sizes,
        timing=Timing(heartbeat, election),
        metrics_max_queues=metrics_max_queues,
        erase_within_us=0 if erase_within is None else _erasure_us(erase_within),
    )


def _erasure_us(erase_within: Duration) -> int:
    seconds = parse_duration(erase_within, "erase_within")
    if isinstance(erase_within, bool) or not 1 <= seconds <= _ERASURE_SECONDS_MAX:
        raise InvalidArgument(
            f"erase_within must be 1 second to 365 days, like 1h, not {erase_within!r:.100}; "
            "leave it out for no deadline"
        )
    return round(seconds * SECOND)


def _us(value: Duration, name: str, low: float, high: float) -> int:
    seconds = parse_duration(value, name)
    if not low <= seconds <= high:
        raise InvalidArgument(f"{name} must be {low} to {high} seconds, not {seconds:g}; write milliseconds like 500ms")
    return round(seconds * SECOND)
