"""Joins the consumers that the parts of a federated queue list."""

from collections.abc import Mapping
from dataclasses import replace

from raftq.client.results import ConsumerInfo


def joined_consumers(by_cluster: Mapping[str, list[ConsumerInfo]]) -> list[ConsumerInfo]:
    """One row for each name and process, because a federated client has a client of its own in each cluster."""
    found = [
        replace(each, cluster=cluster if each.oldest_position else None)
        for cluster, consumers in by_cluster.items()
        for each in consumers
    ]
    rows: dict[tuple[str, str], ConsumerInfo] = {}
    for each in sorted(found, key=lambda each: (each.oldest_age is None, -(each.oldest_age or 0))):
        first = rows.setdefault((each.name, each.process), each)
        if first is not each:
            rows[each.name, each.process] = replace(
                first, in_flight=first.in_flight + each.in_flight, is_waiting=first.is_waiting or each.is_waiting
            )
    return sorted(rows.values(), key=lambda each: (-each.in_flight, each.name, each.process))
