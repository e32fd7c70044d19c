"""Keeps the configuration of a mirror's target equal to that of its source."""

from collections.abc import Mapping
from typing import Any, Final

from raftq.base.queue_options import FILTERS_KEY, OPTIONS, exported_options, filter_bits
from raftq.client.transport.queue_info import QueueInfo
from raftq.federation.member import ClusterClient

_NOT_MIRRORED: Final = tuple(name for name, each in OPTIONS.items() if each.mirror == "never")
_FIXED: Final = tuple(name for name, each in OPTIONS.items() if each.mirror == "at creation")
_PARTITIONING: Final = ("partitions", "min_partitions", "max_partitions", "partition_size")
_NEEDING_INDEX: Final = ("keep_last", "forget_keys")
"""A target without `index_keys` would refuse these, and the mirror would stop."""
RESETS: Final = {
    name: each.default
    for name, each in OPTIONS.items()
    if each.values.kind == "flag" or (each.default and each.values.kind != "choice")
}
"""A stored configuration leaves defaults out. None resets the options that are not listed here."""


def target_options(config: Mapping[str, Any]) -> dict[str, Any]:
    """The options to create a target with."""
    options = {k: v for k, v in exported_options(config).items() if k not in _NOT_MIRRORED}
    if options.get("ordering") == "timestamp":  # Every copy would arrive too late.
        del options["ordering"], options["reorder_window"]
    return options


async def create(target: ClusterClient, name: str, config: Mapping[str, Any]) -> None:
    """Create the target of a source with this `config`."""
    await target.create_queue(name, **target_options(config))


def _changeable(config: Mapping[str, Any]) -> dict[str, Any]:
    """The options that a target follows, except `_PARTITIONING`."""
    skipped = (*_NOT_MIRRORED, *_FIXED, *_PARTITIONING)
    options = RESETS | exported_options(config)
    return {name: value for name, value in options.items() if name not in skipped}


def _partitioning(config: Mapping[str, Any]) -> dict[str, Any]:
    count = config.get("partitions", 1)
    return {
        "min_partitions": config.get("min_partitions", count),
        "max_partitions": count,
        "partition_size": config.get("partition_size"),
    }


async def grow(target: ClusterClient, queue: QueueInfo, config: Mapping[str, Any]) -> QueueInfo:
    """Give `queue` the partitions of a source with this `config`. Returns it as it is then."""
    if len(queue.groups) >= config.get("partitions", 1):
        return queue
    # These options forbid growth. `follow` sets them again if the source has them.
    lifted: dict[str, Any] = {"dedup_window": None, "retain_bytes": None}
    await target.update_queue(queue.name, **lifted, **_partitioning(config))
    return await target.current_queue(queue.name)


async def follow(target: ClusterClient, queue: QueueInfo, config: Mapping[str, Any]) -> QueueInfo:
    """Give `queue` the options of a source with this `config`. Returns it as it is then."""
    missing_bits = filter_bits(config) & ~filter_bits(queue.config)
    if FILTERS_KEY in queue.config and not missing_bits:
        # The target keeps the names of its own filters, so no update could make the labels equal.
        config = {**config, FILTERS_KEY: queue.config.get(FILTERS_KEY)}
    wanted, present = _changeable(config), _changeable(queue.config)
    changes: dict[str, Any] = {n: wanted.get(n) for n in wanted | present if wanted.get(n) != present.get(n)}
    if not queue.config.get("index_keys"):
        changes = {name: value for name, value in changes.items() if name not in _NEEDING_INDEX}
    partitioning = _partitioning(config)
    is_as_large = len(queue.groups) == partitioning["max_partitions"]
    if is_as_large and partitioning != _partitioning(queue.config):
        changes |= partitioning
    if not changes:
        return queue
    await target.update_queue(queue.name, **changes)
    return await target.current_queue(queue.name)
