"""The table of queue options agrees with the typed classes, and with what releases have stored."""

from dataclasses import fields
from typing import get_type_hints

import pytest
from queue_world import QUEUE, CheckedQueue

from raftq.base.batch import CODECS
from raftq.base.queue_options import DEFAULTS, LINK_OPTIONS, OPTIONS, STORED, Option, needed_level
from raftq.base.text.parsing import Duration, Size
from raftq.base.text.rates import Rate
from raftq.base.wire.operations import StoredConfig
from raftq.base.wire.requests import ACKS_NAMES
from raftq.broker.metadata.commands import CreateQueue
from raftq.broker.metadata.queue_lifecycle import MAX_DEDICATED_PARTITIONS
from raftq.broker.queue.commands import encode_configure
from raftq.broker.queue.commands.core import encode_activate_level
from raftq.broker.queue.config import QueueConfig
from raftq.client.options import QueueOptions
from raftq.errors import UnsupportedVersion

TYPES = {  # As a user gives a value, and as it is stored.
    "duration": (Duration, int),
    "size": (Size, int),
    "count": (int, int),
    "rate": (Rate, int | str),
    "flag": (bool, bool),
    "choice": (str, str),
    "queue": (str, str),
}
COMPANIONS = {
    "keep_last": {"index_keys": True},
    "forget_keys": {"index_keys": True},
    "partition_size": {"max_partitions": 2},
    "delivery_burst": {"delivery_rate": 1},
    "delivery_burst_per_key": {"delivery_rate_per_key": 1},
}
GATED = [name for name, option in OPTIONS.items() if option.needs]


def with_option(name):
    allowed = OPTIONS[name].values
    value = list(allowed.choices)[-1] if allowed.choices else True if allowed.kind == "flag" else 1
    return QueueConfig.from_user({name: value, **COMPANIONS.get(name, {})})


def test_the_stored_classes_have_the_fields_of_the_table():
    expected = [(name, TYPES[option.values.kind][1]) for name, option in STORED.items()]
    assert list(get_type_hints(StoredConfig).items()) == expected
    *options, labels = fields(QueueConfig)
    assert [(each.name, each.type) for each in options] == expected
    assert {each.name: each.default for each in options} == DEFAULTS
    assert labels.name == "labels"


def test_the_client_takes_the_options_of_the_table():
    hints = get_type_hints(QueueOptions)
    assert list(hints) == [*OPTIONS, "labels"]
    for name, option in OPTIONS.items():
        assert hints[name] | None == TYPES[option.values.kind][0] | None, name


def test_released_defaults_stay():
    """Stored configurations leave defaults out, so a change would alter existing queues."""
    released = list(DEFAULTS.items())[:39]
    assert {name: value for name, value in released if value} == {
        "partitions": 1,
        "retain": "until_settled",
        "audit_retention_us": 86_400_000_000,
        "visibility_timeout_us": 30_000_000,
        "delivery_limit": 5,
        "on_expiry": "dead_letter",
        "priorities": 1,
        "ordering": "arrival",
        "max_message_bytes": 1 << 20,
        "overflow": "reject",
        "compression": "none",
        "acks": "quorum",
        "semantics": "native",
    }


def test_the_table_repeats_higher_layers_correctly():
    assert list(OPTIONS["compression"].values.choices) == list(CODECS)
    assert set(OPTIONS["acks"].values.choices) == set(ACKS_NAMES)
    assert f"up to {MAX_DEDICATED_PARTITIONS}," in OPTIONS["dedicated"].help


def test_an_option_must_say_its_level_and_how_it_is_copied():
    with pytest.raises(TypeError, match="'needs', 'mirror', and 'replay'"):
        Option("new", "New", "Other", OPTIONS["fair"].values, help="A new option.")


def test_a_mirror_follows_no_fixed_option():
    assert [each for each in OPTIONS.values() if each.fixed and each.mirror == "follows"] == []


def test_restores_and_standbys_know_every_option_that_names_a_queue():
    """They leave these out of the copy, and set each again by its own rule."""
    assert LINK_OPTIONS == ("dead_letter_queue", "colocate_with")


@pytest.mark.parametrize("name", GATED)
def test_the_metadata_group_needs_the_level_of_an_option(name):
    command = CreateQueue("q", with_option(name).to_map())
    assert command.required_level() == OPTIONS[name].needs.level


def test_labels_and_unknown_names_need_no_level():
    assert needed_level({"label:fair": "yes", "unknown": 1, "delay_us": 1}) == 1


# No queue group has ever checked the level of partition_size, and old entries must replay alike.
@pytest.mark.parametrize("name", [each for each in GATED if each != "partition_size"])
def test_a_queue_group_refuses_an_option_below_its_level(name):
    world, level = CheckedQueue(configure=False), OPTIONS[name].needs.level
    command = encode_configure(QUEUE, 0, 1, with_option(name))
    world.apply(encode_activate_level(level - 1))
    assert isinstance(world.apply(command), UnsupportedVersion)
    world.apply(encode_activate_level(level))
    assert not isinstance(world.apply(command), Exception)
