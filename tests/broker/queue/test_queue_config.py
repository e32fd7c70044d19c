"""Options are refused when unknown, out of range or not there yet, and never silently ignored."""

import pytest
from queue_world import QUEUE, CheckedQueue

from raftq.broker.queue.commands.core import encode_configure
from raftq.broker.queue.config import QueueConfig, check_queue_name, check_subscription_name
from raftq.errors import InvalidArgument, InvalidQueueName

GIVEN = {
    "partitions": 4,
    "visibility_timeout": 7.5,
    "max_handling_time": 600,
    "audit_retention": 86_400,
    "delivery_limit": None,
    "max_message_bytes": 2**20,
    "max_messages": 1_000,
    "max_bytes": 10**9,
    "compression": "zstd",
    "dedicated": True,
    "protected": True,
    "dead_letter_queue": "graveyard",
    "labels": {"team": "ä", "empty": ""},
}


def test_people_write_seconds_and_none():
    config = QueueConfig.from_user(GIVEN)
    assert config.visibility_timeout_us == 7_500_000
    assert config.max_handling_time_us == 600_000_000
    assert config.audit_retention_us == 86_400_000_000
    assert config.delivery_limit == 0
    assert config.labels == {"team": "ä", "empty": ""}


def test_the_map_holds_what_differs_and_reads_back():
    config = QueueConfig.from_user(GIVEN)
    assert QueueConfig.from_map(config.to_map()) == config
    assert QueueConfig().to_map() == {}
    assert QueueConfig.from_user({"visibility_timeout": 1}).to_map() == {"visibility_timeout_us": 1_000_000}


def test_an_elastic_queue_has_all_its_partitions_from_the_beginning():
    elastic = QueueConfig.from_user({"max_partitions": 8})
    assert (elastic.partitions, elastic.min_partitions, elastic.max_partitions) == (8, 1, 8)
    assert QueueConfig.from_user({"partitions": 8, "min_partitions": 1}) == elastic
    assert QueueConfig.from_map(elastic.to_map()) == elastic
    assert elastic.updated({"max_partitions": 8}) == elastic
    fixed = elastic.updated({"min_partitions": 8})
    assert fixed == QueueConfig(partitions=8)
    assert fixed.updated({"min_partitions": None, "max_partitions": 8}) == fixed
    assert fixed.updated({"min_partitions": 1}) == elastic
    for name in ("partitions", "max_partitions"):
        with pytest.raises(InvalidArgument, match=f"{name} cannot be changed"):
            elastic.updated({name: 1})


def test_a_queue_may_lie_beside_another():
    config = QueueConfig.from_user({"colocate_with": "orders"})
    assert config.to_map() == {"colocate_with": "orders"}
    assert QueueConfig.from_user({"colocate_with": None}) == QueueConfig()
    for name in ("a b", 5):
        with pytest.raises(InvalidArgument, match="name of another queue"):
            QueueConfig.from_user({"colocate_with": name})


def test_the_only_value_there_is_may_be_said():
    said = {
        "ordering": "arrival",
        "priorities": 1,
        "message_ttl": None,
        "delay": 0,
        "overflow": "reject",
        "dead_letter_queue": None,
        "retain": "until_settled",
        "compression": None,
        "encrypted": False,
        "backoff": None,
        "labels": None,
    }
    assert QueueConfig.from_user(said) == QueueConfig()


@pytest.mark.parametrize(
    ("wish", "words"),
    [
        ({"colour": "red"}, "no option 'colour'"),
        ({"partitions": 0}, "partitions must be 1 to 1024"),
        ({"max_partitions": 1_025}, "max_partitions must be 1 to 1024, or 0 for none"),
        ({"partitions": 2, "max_partitions": 8}, "leave partitions out, or give the same"),
        ({"min_partitions": 9, "max_partitions": 8}, "min_partitions=9 is more than max_partitions, which is 8"),
        ({"max_partitions": 8, "max_messages": 80}, "max_messages is split evenly"),
        ({"partitions": 1_025}, "partitions must be 1 to 1024"),
        ({"partitions": None}, "partitions must be a whole number"),
        ({"partitions": 2.5}, "partitions must be a whole number"),
        ({"partitions": True}, "partitions must be a whole number"),
        ({"visibility_timeout": 0}, "visibility_timeout must be 0.001 to 86400 seconds, not 0$"),
        ({"visibility_timeout": -1.5}, "must be 0.001 to 86400 seconds, not -1.5$"),
        ({"visibility_timeout": 86_401}, "must be 0.001 to 86400 seconds, not 86401$"),
        ({"visibility_timeout": "30"}, "visibility_timeout must be a number of seconds"),
        ({"visibility_timeout": float("nan")}, "must be 0.001 to 86400 seconds, not nan$"),
        ({"visibility_timeout": float("inf")}, "must be 0.001 to 86400 seconds, not inf$"),
        ({"visibility_timeout": 10**9_999}, "must be 0.001 to 86400 seconds, not a number of more"),
        ({"audit_retention": -1}, "audit_retention must be 0 to 315360000 seconds, not -1$"),
        ({"audit_retention": 10**9}, "audit_retention must be 0 to 315360000 seconds"),
        ({"retain": "for ever"}, "retain must be one of until_settled, log, not 'for ever'$"),
        ({"retain": ["log"]}, "retain must be one of until_settled, log"),
        ({"compression": "gzip"}, "compression must be one of none, lz4, zstd, not 'gzip'$"),
        ({"retain_seconds": 10**9}, "retain_seconds must be 0 to 315360000 seconds"),
        ({"retain_bytes": -1}, "retain_bytes must be 1 to"),
        ({"retain_bytes": 3, "partitions": 4}, "retain_bytes is split over the partitions"),
        ({"retain": "until_settled", "retain_seconds": 5}, "retain_seconds and retain_bytes apply"),
        ({"retain": "until_settled", "retain_bytes": 5}, "retain_seconds and retain_bytes apply"),
        ({"max_messages": 10**9_999}, "max_messages is a number of more than 64 bits"),
        ({"delivery_limit": 1_001}, "delivery_limit must be 1 to 1000, or 0 for none"),
        ({"delivery_limit": -1}, "delivery_limit must be 1 to 1000"),
        ({"max_messages": -1}, "max_messages must be 1 to"),
        ({"max_messages": 2**63}, "max_messages must be 1 to"),
        ({"max_messages": 3, "partitions": 4}, "max_messages is split over the partitions"),
        ({"max_bytes": 3, "partitions": 4}, "max_bytes is split over the partitions"),
        ({"max_message_bytes": 2**30}, "max_message_bytes must be 1 to"),
        ({"protected": 1}, "protected must be true or false"),
        ({"dead_letter_queue": "a b"}, "dead_letter_queue must be the name of another queue, not 'a b'"),
        ({"dead_letter_queue": 0}, "dead_letter_queue must be the name of another queue, not 0"),
        ({"dead_letter_queue": "__audit"}, "dead_letter_queue must be the name of another queue"),
        ({"labels": {"a": 1}}, "label"),
        ({"labels": ["a"]}, "labels must be a map"),
        ({"labels": {str(n): "" for n in range(65)}}, "labels must be a map of at most 64"),
    ],
)
def test_a_wrong_option_is_refused_by_name_and_range(wish, words):
    with pytest.raises(InvalidArgument, match=words):
        QueueConfig.from_user(wish)


@pytest.mark.parametrize(
    ("wish", "meant"),
    [
        ({"retain": "log"}, ("log", 0, 0)),
        ({"retain_seconds": 1.5}, ("log", 1_500_000, 0)),
        ({"retain_bytes": 9}, ("log", 0, 9)),
        ({"retain": "log", "retain_seconds": 0, "retain_bytes": None}, ("log", 0, 0)),
        ({"retain": None, "retain_seconds": None}, ("until_settled", 0, 0)),
    ],
)
def test_a_bound_of_what_is_kept_makes_a_log(wish, meant):
    config = QueueConfig.from_user(wish)
    assert (config.retain, config.retain_seconds_us, config.retain_bytes) == meant
    assert config.is_log == (meant[0] == "log")
    assert QueueConfig.from_map(config.to_map()) == config


def test_a_queue_keeps_its_order_for_ever():
    config = QueueConfig.from_user({"ordering": "key"})
    assert config.updated({"ordering": "key", "delay": 1}).delay_us == 1_000_000
    for change in ({"ordering": "arrival"}, {"priorities": 2}):
        with pytest.raises(InvalidArgument, match="cannot be changed"):
            config.updated(change)
    world = CheckedQueue(ordering="key")
    other = encode_configure(QUEUE, 0, 99, QueueConfig.from_user({}))
    assert isinstance(world.apply(other), InvalidArgument)


@pytest.mark.parametrize(
    "options",
    [
        {"reorder_window": 1},
        {"ordering": "timestamp", "priorities": 2},
        {"ordering": "timestamp", "delay": 1},
        {"priorities": 11},
        {"overflow": "explode"},
        {"backoff": -1},
    ],
)
def test_options_that_contradict_each_other_are_refused(options):
    with pytest.raises(InvalidArgument):
        QueueConfig.from_user(options)


def test_an_option_that_needs_another_one_can_be_changed_alone():
    config = QueueConfig.from_user({"ordering": "timestamp", "partitions": 4})
    assert config.updated({"reorder_window": 2}).reorder_window_us == 2_000_000
    assert config.updated({"max_messages": 4}).max_messages == 4
    for change in ({"max_messages": 3}, {"delay": 1}):
        with pytest.raises(InvalidArgument):
            config.updated(change)


def test_a_queue_becomes_a_log_and_a_log_a_queue():
    queue = QueueConfig.from_user({"partitions": 2})
    log = queue.updated({"retain_seconds": 60})
    assert (log.retain, log.retain_seconds_us) == ("log", 60_000_000)
    both = log.updated({"retain_bytes": 7})
    assert [both.retained_bytes_share(number) for number in (0, 1)] == [4, 3]
    for_ever = both.updated({"retain_seconds": None, "retain_bytes": 0})
    assert (for_ever.retain, for_ever.retain_seconds_us, for_ever.retain_bytes) == ("log", 0, 0)
    assert both.updated({"retain": "until_settled"}) == queue
    assert both.updated({"retain": "log"}) == both
    with pytest.raises(InvalidArgument):
        both.updated({"retain": "until_settled", "retain_bytes": 7})


@pytest.mark.parametrize(
    "encoded",
    [
        {"retain_seconds_us": 5},
        {"retain": "queue"},
        {"retain_bytes": 5},
        {"visibility_timeout": 5},
        {"partitions": "4"},
        {"name": "x"},
        {"ordering": "random"},
        {"compression": "gzip"},
    ],
)
def test_an_invalid_encoded_configuration_is_refused(encoded):
    with pytest.raises(InvalidArgument):
        QueueConfig.from_map(encoded)


@pytest.mark.parametrize("name", ["orders", "a", "A.b_c-9", "-", "_x", "x" * 80])
def test_names_of_queues_and_subscriptions(name):
    assert name == check_queue_name(name) == check_subscription_name(name)


@pytest.mark.parametrize(
    "name",
    ["", ".hidden", "__audit", "a b", "ä", "a/b", "a\n", "x" * 81, "a\x00", None, 5, b"a", "\N{FULLWIDTH DIGIT ONE}"],
)
def test_an_invalid_name_is_refused(name):
    with pytest.raises(InvalidQueueName):
        check_queue_name(name)
    with pytest.raises(InvalidArgument):
        check_subscription_name(name)
