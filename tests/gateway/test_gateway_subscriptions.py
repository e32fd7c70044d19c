"""Names like `orders~billing`, through boto3."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from uuid import uuid4

import pytest
from gateway_support import Site, attributes_of, bodies, create, delete, failures, receive, refused, send, until

import raftq

MISSING = "NonExistentQueue"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"))) as site, raftq.Client(site.url) as native:
        site.endpoint = site.gateway()
        site.native = native
        yield site


@pytest.fixture(scope="module")
def sqs(site):
    return site.sqs(site.endpoint)


@pytest.fixture
def name():
    return uuid4().hex


def counts(sqs, url):
    attributes = attributes_of(sqs, url)
    return [int(attributes[f"ApproximateNumberOfMessages{state}"]) for state in ("", "NotVisible")]


@pytest.mark.parametrize(("suffix", "query"), [("", False), (".fifo", True)])
def test_each_subscription_gets_and_settles_every_message(site, name, suffix, query):
    sqs = site.sqs(site.endpoint, query=query)
    queue = create(sqs, name + suffix)
    billing = create(sqs, f"{name}~billing{suffix}")
    shipping = sqs.create_queue(QueueName=f"{name}~shipping{suffix}")["QueueUrl"]
    assert billing.endswith(f"/{name}~billing{suffix}")
    assert create(sqs, f"{name}~billing{suffix}") == billing
    assert sqs.get_queue_url(QueueName=f"{name}~billing{suffix}")["QueueUrl"] == billing
    assert sqs.list_queues(QueueNamePrefix=name)["QueueUrls"] == [queue]
    fields = {"MessageGroupId": "g", "MessageDeduplicationId": "d"} if suffix else {}
    [sent] = send(sqs, queue, "x", **fields)["Successful"]

    [billed] = receive(sqs, billing)
    assert billed["MessageId"] == sent["MessageId"]
    assert [counts(sqs, url) for url in (queue, billing, shipping)] == [[1, 0], [0, 1], [1, 0]]
    for other in (queue, shipping):
        assert failures(delete(sqs, other, [billed])) == {"0": "ReceiptHandleIsInvalid"}
    sqs.change_message_visibility(QueueUrl=billing, ReceiptHandle=billed["ReceiptHandle"], VisibilityTimeout=0)
    assert delete(sqs, billing, receive(sqs, billing))["Successful"] == [{"Id": "0"}]
    assert bodies(receive(sqs, shipping)) == ["x"]
    sqs.purge_queue(QueueUrl=shipping)
    assert [counts(sqs, url) for url in (queue, billing, shipping)] == [[1, 0], [0, 0], [0, 0]]


def test_a_log_is_deleted_only_if_it_retains_nothing(site, sqs, name):
    site.native.create_queue(name, retain="log")
    url = sqs.get_queue_url(QueueName=name)["QueueUrl"]
    send(sqs, url, "x")
    delete(sqs, url, receive(sqs, url))
    with refused("InvalidParameterValue"):
        sqs.delete_queue(QueueUrl=url)
    site.native.trim(name, before=1)
    sqs.delete_queue(QueueUrl=url)
    with refused(MISSING):
        sqs.get_queue_url(QueueName=name)


def test_a_queue_is_not_deleted_with_the_messages_of_a_named_subscription(sqs, name):
    queue = create(sqs, name)
    billing = create(sqs, f"{name}~billing")
    send(sqs, queue, "x")
    with refused("InvalidParameterValue"):
        sqs.delete_queue(QueueUrl=queue)
    sqs.purge_queue(QueueUrl=billing)
    sqs.delete_queue(QueueUrl=queue)
    with refused(MISSING):
        sqs.get_queue_url(QueueName=name)


def test_deleting_a_subscription_never_deletes_the_queue(site, sqs, name):
    queue = create(sqs, name)
    billing = create(sqs, f"{name}~billing")
    send(sqs, queue, "x")
    sqs.delete_queue(QueueUrl=f"{queue}~default")
    for gone in ("default", "never", "", "a~b", "a b"):
        with refused(MISSING):
            sqs.delete_queue(QueueUrl=f"{queue}~{gone}")
    with refused("InvalidParameterValue"):
        sqs.delete_queue(QueueUrl=billing)
    assert list(site.native.describe_queue(name).subscriptions) == ["billing"]
    assert sqs.get_queue_url(QueueName=name)["QueueUrl"] == queue
    assert bodies(receive(sqs, billing)) == ["x"]


def test_a_deleted_subscription_does_not_exist_and_is_not_created_again(site, sqs, name):
    queue = create(sqs, name)
    billing = create(sqs, f"{name}~billing")
    send(sqs, queue, "x")
    [message] = receive(sqs, billing)
    handle = {"ReceiptHandle": message["ReceiptHandle"]}
    with ThreadPoolExecutor() as pool:
        poll = pool.submit(receive, sqs, billing, WaitTimeSeconds=20)
        describe = site.native.describe_queue
        until(lambda: describe(name, subscription="billing").outlook.waiting_consumers)
        sqs.delete_queue(QueueUrl=billing)
        with refused(MISSING):
            poll.result()
    for operation, fields in [
        (sqs.receive_message, {}),
        (sqs.receive_message, {"WaitTimeSeconds": 20}),
        (sqs.delete_message, handle),
        (sqs.change_message_visibility, handle | {"VisibilityTimeout": 1}),
        (sqs.purge_queue, {}),
        (sqs.get_queue_attributes, {"AttributeNames": ["All"]}),
        (sqs.get_queue_attributes, {"AttributeNames": ["QueueArn"]}),
    ]:
        with refused(MISSING):
            operation(QueueUrl=billing, **fields)
    with refused(MISSING):
        sqs.get_queue_url(QueueName=f"{name}~billing")
    assert list(site.native.describe_queue(name).subscriptions) == ["default"]


@pytest.mark.parametrize("subscription", ["billing", "default"])
def test_no_operation_on_a_subscription_changes_the_queue(site, sqs, name, subscription):
    queue = create(sqs, name)
    url = create(sqs, f"{name}~{subscription}")
    before = site.native.get_queue(name)
    for operation, fields in [
        (sqs.send_message, {"MessageBody": "x"}),
        (sqs.send_message_batch, {"Entries": [{"Id": "0", "MessageBody": "x"}]}),
        (sqs.set_queue_attributes, {"Attributes": {"DelaySeconds": "5"}}),
        (sqs.tag_queue, {"Tags": {"a": "b"}}),
        (sqs.untag_queue, {"TagKeys": ["a"]}),
        (sqs.add_permission, {"Label": "a", "AWSAccountIds": ["1"], "Actions": ["*"]}),
        (sqs.remove_permission, {"Label": "a"}),
    ]:
        with refused("UnsupportedOperation"):
            operation(QueueUrl=url, **fields)
    with refused("ResourceNotFoundException"):
        sqs.start_message_move_task(SourceArn=attributes_of(sqs, url)["QueueArn"] + "~missing")
    assert site.native.get_queue(name) == before
    assert counts(sqs, queue) == [0, 0]


def test_a_subscription_needs_a_queue_and_has_its_attributes(site, sqs, name):
    with refused(MISSING):
        create(sqs, f"{name}~billing")
    create(sqs, name, VisibilityTimeout=7)
    with refused(MISSING):
        create(sqs, f"{name}~billing.fifo")
    with refused("QueueAlreadyExists"):
        create(sqs, f"{name}~billing", DelaySeconds=8)
    with refused("InvalidParameterValue"):
        sqs.create_queue(QueueName=f"{name}~billing", tags={"team": "billing"})
    for bad in (f"{name}~", "~billing", f"{name}~a~b", f"{name}~a/b", f"{name}~{'x' * 81}"):
        with refused("InvalidParameterValue"):
            create(sqs, bad)
    assert list(site.native.describe_queue(name).subscriptions) == ["default"]
    billing = create(sqs, f"{name}~billing", VisibilityTimeout=7)
    assert attributes_of(sqs, billing) == attributes_of(sqs, name)


@pytest.mark.parametrize("ending", ["", "/"])
def test_a_url_without_a_path_names_no_queue(site, sqs, ending):
    with refused(MISSING):
        sqs.send_message(QueueUrl=site.endpoint + ending, MessageBody="x")


@pytest.mark.parametrize("suffix", ["", ".fifo"])
def test_a_move_task_returns_each_letter_to_its_own_subscription(sqs, name, suffix):
    dead = create(sqs, f"{name}-dead{suffix}")
    arn = attributes_of(sqs, dead)["QueueArn"]
    policy = json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 1})
    queue = create(sqs, name + suffix, RedrivePolicy=policy)
    failing = [create(sqs, f"{name}~{each}{suffix}") for each in ("mail", "shipping")]
    fields = {"MessageGroupId": "g", "MessageDeduplicationId": "d"} if suffix else {}
    send(sqs, queue, "x", **fields)
    delete(sqs, queue, receive(sqs, queue))
    for url in failing * 2:
        sqs.receive_message(QueueUrl=url, VisibilityTimeout=0)
    until(lambda: counts(sqs, dead) == [2, 0])
    sqs.start_message_move_task(SourceArn=arn)
    until(lambda: counts(sqs, dead) == [0, 0])
    assert [bodies(receive(sqs, url)) for url in (queue, *failing)] == [[], ["x"], ["x"]]
    assert counts(sqs, queue) == [0, 0]
