"""A topic says who fills it, what its filters nearly match, and what is created and dropped."""

import json
import random
from unittest.mock import Mock

import pytest
from support.waiting import until
from typer.testing import CliRunner

import raftq
from raftq.base.batch import encode_headers
from raftq.base.filters import Exact, Matcher, encode_filter
from raftq.base.filters.near_misses import NearMissFinder, explain_miss
from raftq.broker.queue.state.partition_filters import BatchMatcher
from raftq.broker.server.stats.near_misses import RecentNearMisses
from raftq.cli.main import app
from raftq.embedded.testing import ControlledCluster
from raftq.worker import Worker

pytestmark = pytest.mark.cluster

FILTERS = {"analytics": {"type": "click"}, "billing": {"type": "paid.#"}}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with ControlledCluster(data=tmp_path_factory.mktemp("node")) as node:
        yield node


@pytest.fixture
def admin(node):
    with node.client() as admin:
        yield admin


def command(node, line):
    return CliRunner().invoke(app, [*line.split(), "--url", node.url])


def create_topic(admin, name, filters=FILTERS, **options):
    admin.create_queue(name, **options)
    for subscription, wanted in filters.items():
        admin.subscribe(name, subscription, filter=wanted)
    admin.unsubscribe(name, "default")


def findings(admin, name, subscription):
    return {each.code: each for each in admin.why(name, subscription=subscription)}


@pytest.mark.parametrize(
    ("option", "limit", "culprit"), [("max_messages", 12, "billing"), ("max_bytes", 2_200, "analytics")]
)
def test_the_subscription_that_fills_a_queue_is_named(node, admin, option, limit, culprit):
    create_topic(admin, option, **{option: limit})
    admin.send_many(option, [b"x"] * 10, headers={"type": "paid"})
    assert "queue_full" not in findings(admin, option, "billing")
    admin.send_many(option, [bytes(1_000)] * 2, headers={"type": "click"})
    for subscription in FILTERS:
        assert findings(admin, option, subscription)["queue_full"].facts["subscription"] == culprit
    with pytest.raises(raftq.InvalidArgument, match=f"'{culprit}' fills the queue"):
        admin.why(option, subscription="default")
    assert [each.code for each in admin.why(option)].count("queue_full") == 1

    def refusal():
        with pytest.raises(raftq.RaftqError) as refused, raftq.Client(node.url, timeout=0.5) as sender:
            sender.send(option, bytes(500), headers={"type": "paid"})
        return isinstance(refused.value, raftq.QueueFull) and str(refused.value)

    assert f"subscription {culprit!r} has the largest backlog" in until(refusal)


def test_a_near_miss_is_logged_once_and_explained(admin, caplog):
    create_topic(admin, "typed", FILTERS | {"seven": {"tenant": 7}})
    admin.send("typed", b"", headers={"type": b"refund", "tenant": "8"})
    assert "near_miss" not in findings(admin, "typed", "billing")
    admin.send("typed", b"", headers={"type": b"paid.secret"})
    until(lambda: "only for the type of a header" in caplog.text)
    admin.send("typed", b"", headers={"type": b"paid.secret"})
    text = findings(admin, "typed", "billing")["near_miss"].text
    assert "'type' is bytes, and the filter wants text" in text
    assert caplog.text.count("only for the type of a header") == 1
    assert "secret" not in text + caplog.text
    # Another subscription takes these, and only one of many is a near miss.
    headers = [{"type": "click", "tenant": str(500 - number)} for number in range(500)]
    admin.send_many("typed", [b""] * 500, headers=headers)
    facts = findings(admin, "typed", "seven")["near_miss"].facts
    assert facts == {"header": "tenant", "sent": "text", "wanted": "an integer"}
    assert "near_miss" not in findings(admin, "typed", "analytics")


def test_a_new_leader_does_not_report_what_it_saw_as_a_follower():
    text = encode_filter({"tenant": 7})
    subscription, matcher = Mock(filter=text), BatchMatcher([text])
    subscription.name = "seven"
    partition = Mock(queue=1, filters=Mock(matcher=matcher), subscriptions={"seven": subscription})
    machine = Mock(level=7, take_changed=lambda _: [1], partitions_of=lambda _: [partition])
    recent = RecentNearMisses(lambda: 0, str)
    for was_leading in (False, True):
        matcher.match_all([encode_headers({"tenant": "7"})])
        recent.examine_group(machine, is_leading=was_leading)
        recent.examine_group(machine, is_leading=True)
        assert (recent.latest(1, "seven", text) is not None) == was_leading


def test_a_near_miss_is_what_another_type_would_have_matched():
    alike = [[1, "1", b"1"], [True, "true", b"true"], ["a.b", b"a.b"], ["*", b"*"], ["01"], [None]]
    wanted = [*(value for values in alike for value in values), Exact("*"), "a.#"]
    draw = random.Random(1)
    for _ in range(2_000):
        text = encode_filter({name: draw.sample(wanted, 3) for name in "xy"})
        xs, ys = draw.choices(alike, k=2)
        headers = {"x": draw.choice(xs), "y": draw.choice(ys)}
        matches = Matcher([text]).match
        expected = not matches(headers) and any(matches({"x": x, "y": y}) for x in xs for y in ys)
        finder = NearMissFinder([text])
        assert bool(finder.may_miss(headers) and finder.missed(headers)) == expected
        assert not expected or explain_miss(text, headers).wanted


def test_unsubscribe_counts_what_it_drops(node, admin):
    create_topic(admin, "orders")
    admin.send_many("orders", [b""] * 7, headers={"type": "paid"})
    admin.send_many("orders", [b""] * 5, headers={"type": "paid"}, delay="1h")
    held = admin.receive("orders", subscription="billing", max_messages=3, visibility_timeout="1h")
    held[0].nack(reject=True)
    planned = json.loads(command(node, "queue unsubscribe orders billing --dry-run --json").stdout)
    assert planned["dropped"] == {"ready": 4, "delayed": 5, "in_flight": 2, "dead": 1}
    assert planned["subscribed"]
    kept = command(node, "queue unsubscribe orders billing").stderr
    assert "11 unfinished messages and 1 dead letter" in kept
    assert "raftq queue unsubscribe orders billing --force" in kept
    said = command(node, "queue unsubscribe orders billing --force").stdout
    assert "dropped 12 messages: 4 ready, 5 scheduled or delayed, 2 in flight, 1 dead" in said
    assert "nothing to drop" in command(node, "queue unsubscribe orders billing").stdout
    refused = command(node, "queue unsubscribe orders analytics --dry-run")
    assert refused.exit_code == command(node, "queue unsubscribe orders analytics").exit_code != 0


def test_receive_and_a_worker_create_a_subscription_only_with_a_filter(node, admin, caplog, monkeypatch):
    monkeypatch.setattr("raftq.worker.new_subscription._LOOK_SECONDS", 600)
    create_topic(admin, "events")
    with pytest.raises(raftq.InvalidArgument, match="raftq queue subscribe events typo"):
        Worker(print, "events", url=node.url, subscription="typo").run()
    refused = command(node, "receive events --wait 0")
    assert refused.exit_code != 0
    assert "raftq queue subscribe events default" in refused.stderr
    for _ in range(2):
        Worker(print, "events", url=node.url, subscription="typo", filter={"a": "b"}, burst=True).run()
    assert caplog.text.count("typo is a new subscription of events") == 1
    assert "new is a new subscription" in command(node, "receive events -s new --filter a=b --wait 0").stderr
    assert "new subscription" not in command(node, "receive events -s new --filter a=b --wait 0").stderr
