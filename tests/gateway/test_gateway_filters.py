"""Filters through SQS, the dashboard, the command line and workers."""

import json
from contextlib import closing
from uuid import uuid4

import pytest
from botocore.exceptions import ClientError
from dashboard_support import MARKUP, Visitor
from gateway_support import Site, attributes_of, bodies, create, receive, refused, send
from typer.testing import CliRunner

import raftq
from raftq.cli.main import app
from raftq.jobs import Jobs

PAID = {"type": ["order.*.paid"]}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"))) as site:
        site.endpoint = site.gateway()
        with raftq.Client(site.url) as site.client:
            yield site


@pytest.fixture(scope="module")
def sqs(site):
    return site.sqs(site.endpoint)


@pytest.fixture
def name():
    return uuid4().hex


def command(site, *words, status=0):
    result = CliRunner().invoke(app, [*words, "--url", site.url])
    assert result.exit_code == status, result.output
    return result.output


def send_one_of_each(site, name):
    site.client.send(name, b"for nobody", headers={"type": "order.7.placed"})
    site.client.send(name, b"for billing", headers={"type": "order.7.paid"})


@pytest.mark.parametrize("suffix", ["", ".fifo"])
def test_a_policy_matches_exact_strings(site, name, suffix):
    sqs = site.sqs(site.endpoint, query=bool(suffix))
    policy = {"type": ["paid", "order.*"]}
    queue = create(sqs, name + suffix)
    billing = create(sqs, f"{name}~billing{suffix}", FilterPolicy=policy)
    assert create(sqs, f"{name}~billing{suffix}") == billing
    for kind in ("order.7", "paid", "Paid", "order.*"):
        fields = {"MessageGroupId": "g", "MessageDeduplicationId": kind} if suffix else {}
        typed = {"type": {"DataType": "String", "StringValue": kind}}
        send(sqs, queue, kind, MessageAttributes=typed, **fields)
    found = attributes_of(sqs, billing)
    assert (json.loads(found["FilterPolicy"]), found["ApproximateNumberOfMessages"]) == (policy, "2")
    assert bodies(receive(sqs, billing)) == ["paid", "order.*"]
    assert "FilterPolicy" not in attributes_of(sqs, queue)
    assert "Tags" not in sqs.list_queue_tags(QueueUrl=queue)


def test_sqs_calls_do_not_change_a_policy(sqs, name):
    create(sqs, name)
    billing = create(sqs, f"{name}~billing", FilterPolicy={"type": ["a", "b"]})
    assert create(sqs, f"{name}~billing", FilterPolicy={"type": ["b", "a"]}) == billing
    assert "FilterPolicy" not in attributes_of(sqs, create(sqs, f"{name}~all", FilterPolicy={}))
    for subscription, policy in (("billing", {"type": ["a"]}), ("billing", {}), ("all", PAID)):
        with refused("QueueAlreadyExists"):
            create(sqs, f"{name}~{subscription}", FilterPolicy=policy)
    with pytest.raises(ClientError, match="update-subscription"):
        sqs.set_queue_attributes(QueueUrl=billing, Attributes={"FilterPolicy": "{}"})
    with pytest.raises(ClientError, match="orders~billing"):
        create(sqs, name, FilterPolicy=PAID)


def test_what_a_policy_cannot_do_is_refused_by_name(site, sqs, name):
    queue = create(sqs, name)
    site.client.subscribe(name, "native", filter=PAID)
    operators = ("prefix", "suffix", "anything-but", "numeric", "exists", "cidr", "exact")
    policies = {operator: {"type": ["a", {operator: "b"}]} for operator in operators} | {
        r"\$or": {"$or": [{"a": ["b"]}, {"c": ["d"]}]},
        "nested": {"a": {"b": ["c"]}},
        "numeric value": {"a": [1]},
        "no string": {"a": [None]},
        "twice": '{"a": ["b"], "a": ["c"]}',
        "not valid JSON": "[" * 20_000,
        "5": {header: ["x"] for header in "abcdef"},
        "raftq-pattern": attributes_of(sqs, f"{queue}~native")["FilterPolicy"],
    }
    for named, policy in policies.items():
        with pytest.raises(ClientError, match=f"InvalidAttributeValue.*{named}"):
            create(sqs, f"{name}~billing", FilterPolicy=policy)
    with pytest.raises(ClientError, match="MessageBody"):
        create(sqs, f"{name}~billing", FilterPolicy=PAID, FilterPolicyScope="MessageBody")
    assert "billing" not in site.client.describe_queue(name).subscriptions


def test_commands_create_check_and_show_a_filter(site, name):
    site.client.create_queue(name)
    command(site, "queue", "subscribe", name, "billing", "--filter", "type=order.*.paid")
    command(site, "queue", "unsubscribe", name, "default")
    send_one_of_each(site, name)
    billing = (name, "-s", "billing")
    assert "filter" in command(site, "receive", *billing, "--filter", "type=#", status=1)
    assert command(site, "receive", *billing, "--filter", json.dumps(PAID)) == "for billing\n"
    described = command(site, "queue", "describe", name)
    assert "order.*.paid" in described
    assert "raftq:filters" not in described
    assert "'default'" not in described
    assert "1 message matched no subscription" in described
    found = json.loads(command(site, "queue", "describe", *billing, "--json"))
    assert (found["filter"], found["unmatched"], found["depth"]) == (PAID, 1, 0)


def test_the_definition_of_a_filtered_queue_can_be_applied_again(site, name):
    site.client.create_queue(name)
    site.client.subscribe(name, "billing", filter=PAID)
    command(site, "queue", "create", name)
    options = site.client.describe_queue(name).options
    site.client.create_queue(name, **options)
    site.client.create_queue(f"{name}-copy", **options)
    visitor, path = Visitor(site.endpoint), f"/ui/queues/{name}/edit"
    visitor.do(path, **visitor.form(path))
    assert site.client.describe_queue(name).filters == {"billing": PAID}


def test_why_names_the_filter_and_counts_only_wanted_messages(site, name):
    site.client.create_queue(name)
    site.client.subscribe(name, "billing", filter=PAID)
    site.client.send_many(name, [b"x"] * 1000)
    [empty] = (r for r in site.client.why(name, subscription="billing") if r.code == "empty")
    assert "order.*.paid" in empty.text
    site.client.send_many(name, [b"x"] * 10, headers={"type": "order.7.paid"})
    site.client.receive(name, subscription="billing")[0].ack()
    moving = site.client.why(name, subscription="billing")[0]
    assert 0 < moving.facts["published"] <= 2


def test_the_dashboard_shows_the_filter_and_only_wanted_messages(site, name):
    site.client.create_queue(name)
    site.client.subscribe(name, "billing", filter={"type": ["order.*.paid", MARKUP, b"\xff"]})
    send_one_of_each(site, name)
    visitor, path = Visitor(site.endpoint), f"/ui/queues/{name}"
    assert "order.*.paid" in visitor.read(path)
    assert "<img src=x" not in visitor.get(path).text
    for view in ("waiting", "log"):
        page = visitor.read(f"{path}/messages?subscription=billing&view={view}")
        assert "for billing" in page
        assert "for nobody" not in page
    assert "filtered out" in visitor.read(f"{path}/messages?subscription=billing&id=0:0")
    assert "for nobody" in visitor.read(f"{path}/messages?subscription=default&view=log")
    assert '"ff"' in command(site, "queue", "describe", name, "--json")
    assert '"ff"' in command(site, "top", "--once", "--json")


def test_a_worker_creates_or_checks_its_filter(site, name):
    handled = []

    def run(wanted):
        options = {"url": site.url, "subscription": "billing", "filter": wanted, "burst": True}
        raftq.Worker(lambda message: handled.append(message.body), name, **options).run()

    site.client.create_queue(name)
    run(PAID)
    send_one_of_each(site, name)
    with pytest.raises(raftq.InvalidArgument, match="filter"):
        run({"type": "#"})
    run(PAID)
    assert handled == [b"for billing"]


def test_a_worker_that_cannot_have_a_filter_is_refused_before_it_runs(site):
    for options in ({}, {"subscription": "billing", "federation": True}):
        with pytest.raises(raftq.InvalidArgument, match="filter"):
            raftq.Worker(print, "orders", url=site.url, filter=PAID, **options)
    with pytest.raises(raftq.InvalidArgument, match="filter"):
        Jobs(site.url).worker(["orders"], filter=PAID)


def test_the_advice_for_too_many_values_can_be_followed(sqs, name):
    queue = create(sqs, name)
    shops = [f"shop-{number}" for number in range(150)]
    with pytest.raises(ClientError, match=r"100 values.*not 150.*several subscriptions") as caught:
        create(sqs, f"{name}~all", FilterPolicy={"shop": shops})
    assert "wildcard" not in str(caught.value)
    first = create(sqs, f"{name}~first", FilterPolicy={"shop": shops[:100]})
    second = create(sqs, f"{name}~second", FilterPolicy={"shop": shops[100:]})
    for shop in shops[99:101]:
        attributes = {"shop": {"DataType": "String", "StringValue": shop}}
        send(sqs, queue, shop, MessageAttributes=attributes)
    assert [bodies(receive(sqs, url)) for url in (first, second)] == [["shop-99"], ["shop-100"]]


@pytest.mark.parametrize("value", ["order*", "order.**", "order.*", "order"])
def test_a_policy_that_looks_like_a_pattern_gets_a_warning(sqs, name, value):
    create(sqs, name)
    policy = {"FilterPolicy": json.dumps({"type": [value]})}
    reply = sqs.create_queue(QueueName=f"{name}~billing", Attributes=policy)
    assert ("x-raftq-warning" in reply["ResponseMetadata"]["HTTPHeaders"]) == ("*" in value)


@pytest.mark.parametrize(
    ("value", "count"),
    [
        *((each, 1) for each in ("order*", "order.**", "*.paid#", "*paid")),
        *((each, 0) for each in ("order.*", "#", "*.#.a", {"exact": "order*"}, 1)),
    ],
)
def test_a_wildcard_inside_a_word_gets_a_warning(site, name, caplog, value, count):
    site.client.create_queue(name)
    wanted = {"type": value}
    site.client.subscribe(name, "client", filter=wanted)
    assert caplog.text.count("matches only itself") == count
    raftq.Worker(print, name, url=site.url, subscription="worker", filter=wanted, burst=True).run()
    assert caplog.text.count("matches only itself") == 2 * count
    for words in ("queue", "subscribe", name, "command"), ("receive", name, "-s", "receiver"):
        flags = ["--filter", json.dumps(wanted), "--json", "--url", site.url]
        output = CliRunner().invoke(app, [*words, *flags]).output
        assert output.count('{"warning": "the filter') == count


def test_the_command_changes_a_filter_and_pages_keep_what_was_handled(site, name):
    site.client.create_queue(name, dedicated=True)
    site.client.subscribe(name, "billing", filter=PAID)
    send_one_of_each(site, name)
    site.client.ack(site.client.receive(name, subscription="billing", wait=60))
    update = ("queue", "update-subscription", name, "billing", "--filter")
    assert json.loads(command(site, *update, "type=refund", "--dry-run", "--json"))["changed"]
    assert json.loads(command(site, *update, "type=refund", "--json"))["changed"]
    command(site, *update, "type=refund.#")
    assert not json.loads(command(site, *update, "type=refund.#", "--json"))["changed"]
    again = command(site, "queue", "subscribe", name, "billing", "--filter", json.dumps(PAID))
    assert "order.*.paid" not in again
    site.client.send(name, b"no longer wanted", headers={"type": "order.8.paid"})
    page = Visitor(site.endpoint).get(f"/ui/queues/{name}/messages?subscription=billing&view=log").text
    assert "for billing" in page
    assert "no longer wanted" not in page
    assert "for nobody" not in page
    assert "filtered" in command(site, "queue", "history", name, "--offset", "2")
    assert "filtered" not in command(site, "queue", "history", name, "--offset", "1")


def test_an_sqs_program_can_declare_a_former_policy(site, sqs, name):
    create(sqs, name)
    billing = create(sqs, f"{name}~billing", FilterPolicy={"type": ["a"]})
    site.client.update_subscription(name, "billing", filter={"type": "b"})
    assert create(sqs, f"{name}~billing", FilterPolicy={"type": ["a"]}) == billing
    assert json.loads(attributes_of(sqs, billing)["FilterPolicy"]) == {"type": ["b"]}
