"""Keeps the configuration of a mirror's target equal to that of its source."""

import asyncio
from collections.abc import Mapping
from typing import Any, Final

from raftq.base import last_release, reserved_names
from raftq.base.queue_options import (
    ENCRYPTION_LABELS,
    FILTERS_KEY,
    OPTIONS,
    exported_options,
    filter_bits,
    labels_ask_for_encryption,
)
from raftq.client.administration.older_clusters import with_known_options
from raftq.client.transport.router_cache import QueueInfo
from raftq.federation.member_client import ClusterClient

_NOT_MIRRORED: Final = tuple(name for name, each in OPTIONS.items() if each.mirror == "never")
_FIXED: Final = tuple(name for name, each in OPTIONS.items() if each.mirror == "at creation")
_PARTITIONING: Final = ("partitions", "min_partitions", "max_partitions", "partition_size")
_NEEDING_INDEX: Final = ("keep_last", "forget_keys")
"""A target without `index_keys` would refuse these, and the mirror would stop."""
_REFUSAL_SECONDS: Final = 60.0
"""A mirror follows the options in each round, so it must not ask for refused ones each time."""
_RESET_BY_NAMING: Final = {"backoff": "max_backoff", "delivery_limit": "implicit_limit"}
"""An update that has only the first option of a pair resets the second."""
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
    await with_known_options(lambda options: target.create_queue(name, **options), target_options(config))


def changes_between(present: Mapping[str, Any], wanted: Mapping[str, Any]) -> dict[str, Any]:
    """The update that turns one set of options into another. Both include `RESETS`."""
    changes = {name: wanted.get(name) for name in {**wanted, **present} if wanted.get(name) != present.get(name)}
    for name, companion in _RESET_BY_NAMING.items():
        if name in changes and (wanted.get(companion) or wanted.get("implicit_limit")):
            changes[companion] = wanted.get(companion)
    return changes


async def update(target: ClusterClient, name: str, changes: Mapping[str, Any]) -> None:
    """Update a copy, as far as its cluster knows the options."""

    async def send(known: dict[str, Any]) -> None:
        if len(known) < len(changes):
            target.lacks_newer_options_until = asyncio.get_running_loop().time() + _REFUSAL_SECONDS
        if known:
            await target.update_queue(name, **known)

    await with_known_options(send, changes)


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


def _followed_labels(present: Mapping[str, str], source: Mapping[str, str]) -> dict[str, str]:
    """The labels that a target gets. It keeps the settings that its source lacks, as any update would leave them."""
    labels = reserved_names.replaced_labels(present, source)
    if labels_ask_for_encryption(present) and not labels_ask_for_encryption(labels):
        # Switching encryption off would let the target's own senders store plain text.
        labels |= {name: present[name] for name in ENCRYPTION_LABELS if name in present}
    return labels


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
    if asyncio.get_running_loop().time() < target.lacks_newer_options_until:
        config = last_release.without_newer_options(config)
    missing_bits = filter_bits(config) & ~filter_bits(queue.config)
    if FILTERS_KEY in queue.config and not missing_bits:
        # The target keeps the names of its own filters, so no update could make the labels equal.
        config = {**config, FILTERS_KEY: queue.config.get(FILTERS_KEY)}
    present, wanted = _changeable(queue.config), _changeable(config)
    wanted["labels"] = reserved_names.OwnLabels(_followed_labels(present["labels"], wanted["labels"]))
    changes = changes_between(present, wanted)
    if not queue.config.get("index_keys"):
        changes = {name: value for name, value in changes.items() if name not in _NEEDING_INDEX}
    partitioning = _partitioning(config)
    is_as_large = len(queue.groups) == partitioning["max_partitions"]
    if is_as_large and partitioning != _partitioning(queue.config):
        changes |= partitioning
    if not changes:
        return queue
    await update(target, queue.name, changes)
    return await target.current_queue(queue.name)
