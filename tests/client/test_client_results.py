"""`QueueSummary.options` and `DeadLetter.attempts`."""

from dataclasses import fields

import pytest

from raftq import QueueSummary
from raftq.base.wire.operations import StoredConfig
from raftq.broker.queue.config import QueueConfig
from raftq.client.options import QueueOptions, read_queue_options
from raftq.client.results import Attempt, DeadLetter

EXAMPLES = [
    {},
    {"partitions": 3, "retain_seconds": "2h", "retain_bytes": "1MB", "audit_retention": 0},
    {"min_partitions": 2, "max_partitions": 8, "partition_size": 1_000, "retain": "log"},
    {"visibility_timeout": 0.001, "max_handling_time": 1.000001, "delivery_limit": None},
    {"dead_letter_queue": "dead", "message_ttl": 315_359_999.999999, "on_expiry": "discard"},
    {"delay": 0.1, "priorities": 3, "ordering": "key", "dedup_window": 60, "backoff": 0.25},
    {"ordering": "timestamp", "reorder_window": 2, "compression": "lz4", "colocate_with": "other"},
    {"max_message_bytes": 10, "max_messages": 5, "max_bytes": 100, "overflow": "drop_oldest"},
    {"encrypted": True, "acks": "leader", "dedicated": True, "protected": True},
    {"semantics": "sqs"},
    {"index_keys": True, "keep_last": 2, "forget_keys": True},
    {"fair": True, "paused": True, "max_in_flight": 5, "max_in_flight_per_key": 1},
    {"expires_after": 300},
    {"delivery_rate": "30/m", "delivery_burst": 3},
    {"backoff": 0.5, "max_backoff": 60, "implicit_limit": True},
    {"delivery_rate_per_key": "999999999999/1000001s", "delivery_burst_per_key": 3},
    {"labels": {"team": "a", "timeout_us": "5", "label:x": ""}, "delivery_limit": 1},
]


def stored(options):
    return QueueConfig.from_user(read_queue_options(options)).to_map()


@pytest.mark.parametrize("options", EXAMPLES)
def test_the_options_of_a_queue_create_an_equal_one(options):
    config = stored(options)
    assert stored(QueueSummary("q", 1, config, 1, "active").options) == config


def test_the_examples_and_the_declaration_have_every_option():
    assert {name for each in EXAMPLES for name in each} == QueueOptions.__annotations__.keys()
    assert {*StoredConfig.__annotations__, "labels"} == {each.name for each in fields(QueueConfig)}


def test_a_dead_letters_history_is_decoded_as_attempts():
    history = ([7, 8, 1_000_000, 2_500_000, "nacked", "bad"],)
    letter = DeadLetter(**dict.fromkeys(each.name for each in fields(DeadLetter)) | {"history": history})
    assert letter.attempts == (Attempt(7, 8, 1.0, 2.5, "nacked", "bad"),)
