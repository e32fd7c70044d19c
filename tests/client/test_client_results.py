"""`QueueSummary.options` and `DeadLetter.attempts`, also of objects that release 0.2.0 pickled."""

import pickle
from dataclasses import fields

import pytest

from raftq import QueueSummary
from raftq.base.wire.operations import StoredConfig
from raftq.broker.queue.config import QueueConfig
from raftq.client.options import QueueOptions, read_queue_options
from raftq.client.results import Attempt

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
    {"delivery_rate": "30/m", "delivery_burst": 3},
    {"delivery_rate_per_key": "999999999999/1000001s", "delivery_burst_per_key": 3},
    {"labels": {"team": "a", "timeout_us": "5", "label:x": ""}, "delivery_limit": 1},
]

PICKLED_BY_0_2_0 = bytes.fromhex(
    "800495d0000000000000008c1472616674712e636c69656e742e616e7377657273948c0c517565756553756d6d61"
    "72799493942981945d94288c0171944b017d94288c0864656c61795f7573944a60e316008c076c6162656c3a6194"
    "8c016294754b018c0661637469766594656268008c0a446561644c65747465729493942981945d942868054b004b"
    "01430178944e7d94473ff00000000000004b018c0872656a6563746564948c03626164944740080000000000005d"
    "94284b074b084a40420f004aa02526008c066e61636b6564946812658594656286942e"
)


def stored(options):
    return QueueConfig.from_user(read_queue_options(options)).to_map()


@pytest.mark.parametrize("options", EXAMPLES)
def test_the_options_of_a_queue_create_an_equal_one(options):
    config = stored(options)
    assert stored(QueueSummary("q", 1, config, 1, "active").options) == config


def test_the_examples_and_the_declaration_have_every_option():
    assert {name for each in EXAMPLES for name in each} == QueueOptions.__annotations__.keys()
    assert {*StoredConfig.__annotations__, "labels"} == {each.name for each in fields(QueueConfig)}


def test_pickles_of_a_release_have_options_and_attempts():
    queue, letter = pickle.loads(PICKLED_BY_0_2_0)
    assert queue.options == {"delay": 1.5, "labels": {"a": "b"}}
    assert letter.history == ([7, 8, 1_000_000, 2_500_000, "nacked", "bad"],)
    assert letter.attempts == (Attempt(7, 8, 1.0, 2.5, "nacked", "bad"),)
