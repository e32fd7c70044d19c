"""The SQS operations through boto3, on two gateways of an open cluster."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import pairwise
from uuid import uuid4

import pytest
from gateway_support import Site, attributes_of, bodies, create, delete, failures, receive, refused, send, until

import raftq
from raftq.base.reserved_names import OwnLabels
from raftq.gateway.sqs import move_tasks
from raftq.gateway.sqs.endpoint import OPERATIONS

ARN = "arn:aws:sqs:us-east-1:000000000000:"
MIB = 1 << 20


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"))) as site:
        yield site


@pytest.fixture(scope="module")
def sqs(site):
    return site.sqs(site.gateway())


@pytest.fixture(scope="module")
def other(site):
    return site.sqs(site.gateway())


@pytest.fixture(scope="module")
def native(site):
    with raftq.Client(site.url) as client:
        yield client


@pytest.fixture
def name():
    return uuid4().hex


@pytest.fixture
def url(sqs, name):
    return create(sqs, name)


def text(value, kind="String"):
    return {"DataType": kind, "StringValue": value}


def test_operations_and_parameters_match_the_service_model(sqs):
    model = sqs.meta.service_model
    assert sorted(OPERATIONS) == sorted(model.operation_names)
    for operation, handler in OPERATIONS.items():
        fields = handler.__annotations__["request"].__struct_encode_fields__
        assert set(fields) == set(model.operation_model(operation).input_shape.members)


def test_create_is_idempotent_and_delete_is_final(sqs, other, name, url):
    assert create(sqs, name, VisibilityTimeout=30) == url
    assert sqs.get_queue_url(QueueName=name)["QueueUrl"] == url
    with pytest.raises(sqs.exceptions.QueueNameExists, match="QueueAlreadyExists"):
        create(sqs, name, VisibilityTimeout=31)
    send(other, url, "old")
    old = receive(other, url)
    sqs.delete_queue(QueueUrl=url)
    with pytest.raises(sqs.exceptions.QueueDoesNotExist, match="NonExistentQueue"):
        send(sqs, url, "x")
    create(sqs, name)
    send(other, url, "new")
    assert bodies(receive(other, url)) == ["new"]
    assert failures(delete(other, url, old)) == {"0": "ReceiptHandleIsInvalid"}


@pytest.mark.parametrize(
    ("attributes", "code"),
    [
        ({"VisibilityTimeout": 43201}, "InvalidAttributeValue"),
        ({"DelaySeconds": "1.5"}, "InvalidAttributeValue"),
        ({"SqsManagedSseEnabled": "true"}, "InvalidAttributeValue"),
        ({"ContentBasedDeduplication": "true"}, "InvalidAttributeName"),
        ({"QueueArn": "x"}, "InvalidAttributeName"),
        ({"FifoQueue": "true"}, "InvalidParameterValue"),
        ({"RedrivePolicy": "{"}, "InvalidParameterValue"),
        ({"RedrivePolicy": {"deadLetterTargetArn": ARN + "none"}}, "InvalidParameterValue"),
        ({"KmsMasterKeyId": "x"}, "InvalidAttributeValue"),
        ({"Policy": "[" * 5000}, "InvalidAttributeValue"),
        ({"Policy": {"Statement": [1]}}, "InvalidAttributeValue"),
        ({"KmsMasterKeyId": "x", "SqsManagedSseEnabled": "true"}, "InvalidAttributeName"),
    ],
)
def test_bad_attributes_create_nothing(sqs, name, attributes, code):
    with refused(code):
        create(sqs, name, **attributes)
    assert "QueueUrls" not in sqs.list_queues(QueueNamePrefix=name)


def test_attributes_are_stored_in_the_cluster(sqs, other, native, name, url):
    values = {
        "VisibilityTimeout": "0",
        "MaximumMessageSize": "1024",
        "MessageRetentionPeriod": "60",
        "ReceiveMessageWaitTimeSeconds": "3",
    }
    sqs.set_queue_attributes(QueueUrl=url, Attributes=values)
    assert values.items() <= attributes_of(other, url).items()
    config = native.get_queue(name).config
    assert (config["message_ttl_us"], config["on_expiry"]) == (60_000_000, "discard")
    assert failures(send(other, url, "x" * 1024, "x" * 1025)) == {"1": "InvalidParameterValue"}
    counts = [receive(other, url)[0]["Attributes"]["ApproximateReceiveCount"] for _ in range(7)]
    assert counts == list("1234567")


def test_concurrent_tags_are_all_kept(sqs, other, url):
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda c, key: c.tag_queue(QueueUrl=url, Tags={key: ""}), (sqs, other), "ab"))
    assert sqs.list_queue_tags(QueueUrl=url)["Tags"] == {"a": "", "b": ""}
    sqs.untag_queue(QueueUrl=url, TagKeys=["a"])
    assert other.list_queue_tags(QueueUrl=url)["Tags"] == {"b": ""}
    with refused("InvalidParameterValue"):
        sqs.tag_queue(QueueUrl=url, Tags={"aws:Move:0": "x"})


def test_paging(sqs, name):
    urls = [create(sqs, name + each) for each in "abc"]
    pages = sqs.get_paginator("list_queues").paginate(QueueNamePrefix=name, MaxResults=2)
    assert [page["QueueUrls"] for page in pages] == [urls[:2], urls[2:]]


def test_a_message_keeps_its_id_attributes_and_digests(sqs, other, url):
    given = {
        "a.text": text("é"),
        "a.number": text("1.5", "Number.float"),
        "blob": {"DataType": "Binary", "BinaryValue": b"\0\xff"},
    }
    trace = {"AWSTraceHeader": text("Root=1")}
    sent = sqs.send_message(QueueUrl=url, MessageBody="hello", MessageAttributes=given, MessageSystemAttributes=trace)
    [got] = receive(other, url, VisibilityTimeout=0)
    assert (got["MessageId"], got["MessageAttributes"]) == (sent["MessageId"], given)
    assert got["MD5OfBody"] == sent["MD5OfMessageBody"] == "5d41402abc4b2a76b9719d911017c592"
    assert got["MD5OfMessageAttributes"] == sent["MD5OfMessageAttributes"] == "0bf15f1555c62809cd2984c535d350cb"
    assert got["Attributes"]["AWSTraceHeader"] == "Root=1"
    [again] = receive(other, url, MessageAttributeNames=["a.*"])
    assert set(again["MessageAttributes"]) == {"a.text", "a.number"}
    assert again["Attributes"] == got["Attributes"] | {"ApproximateReceiveCount": "2"}


def test_invalid_entries_fail_alone(sqs, url):
    cases = [
        ({"MessageBody": "\0"}, "InvalidMessageContents"),
        ({"MessageBody": ""}, "MissingParameter"),
        ({"DelaySeconds": 901}, "InvalidParameterValue"),
        ({"MessageDeduplicationId": "x"}, "InvalidParameterValue"),
        ({"MessageAttributes": {"AWS.SenderId": text("x")}}, "InvalidParameterValue"),
        ({"MessageAttributes": {"n": text("NaN", "Number")}}, "InvalidParameterValue"),
        ({"MessageAttributes": {"n": text("x" * 70_000)}}, "InvalidParameterValue"),
        ({}, None),
    ]
    entries = [{"Id": str(n), "MessageBody": "ok", **case} for n, (case, _) in enumerate(cases)]
    response = sqs.send_message_batch(QueueUrl=url, Entries=entries)
    assert failures(response) == {str(n): code for n, (_, code) in enumerate(cases) if code}
    assert bodies(receive(sqs, url)) == ["ok"]


def test_batch_limits(sqs, url):
    for code, texts, fields in (
        ("EmptyBatchRequest", "", {}),
        ("TooManyEntriesInBatchRequest", "x" * 11, {}),
        ("BatchEntryIdsNotDistinct", "xy", {"Id": "a"}),
        ("InvalidBatchEntryId", "x", {"Id": "a b"}),
        ("BatchRequestTooLong", ["x" * MIB, "y"], {}),
    ):
        with refused(code):
            send(sqs, url, *texts, **fields)
    send(sqs, url, "é" * (MIB // 2))
    assert bodies(receive(sqs, url)) == ["é" * (MIB // 2)]


def test_delays(sqs, name):
    url = create(sqs, name, DelaySeconds=900)
    started = time.monotonic()
    send(sqs, url, "much later")
    send(sqs, url, "now", DelaySeconds=0)
    send(sqs, url, "soon", DelaySeconds=1)
    assert [bodies(receive(sqs, url, 1, WaitTimeSeconds=20)) for _ in "ab"] == [["now"], ["soon"]]
    assert time.monotonic() - started > 0.9
    assert attributes_of(sqs, url)["ApproximateNumberOfMessagesDelayed"] == "1"


def test_a_visibility_change_affects_one_message_and_wakes_a_long_poll(sqs, other, native, name, url):
    send(sqs, url, "a", "b")
    a, b = ({"ReceiptHandle": each["ReceiptHandle"]} for each in receive(sqs, url))
    with ThreadPoolExecutor() as pool:
        poll = pool.submit(receive, sqs, url, WaitTimeSeconds=20)
        until(lambda: native.describe_queue(name).outlook.waiting_consumers)
        entries = [
            {"Id": "a", "VisibilityTimeout": -1, **a},
            {"Id": "b", "VisibilityTimeout": 0, **b},
            {"Id": "c", **a},
        ]
        response = other.change_message_visibility_batch(QueueUrl=url, Entries=entries)
        assert failures(response) == {"a": "InvalidParameterValue", "c": "MissingParameter"}
        assert bodies(poll.result()) == ["b"]
    other.change_message_visibility(QueueUrl=url, VisibilityTimeout=500, **b)
    for handle in (a, a, b):
        other.delete_message(QueueUrl=url, **handle)
    assert native.describe_queue(name).counts == raftq.SubscriptionCounts(settled=2)


def test_a_native_queue_ignores_an_earlier_handle_until_it_is_switched(sqs, native, name):
    native.create_queue(name)
    send(sqs, name, "a")
    [earlier], _ = (receive(sqs, name, VisibilityTimeout=0), receive(sqs, name, VisibilityTimeout=500))
    with refused("MessageNotInflight"):
        sqs.change_message_visibility(QueueUrl=name, VisibilityTimeout=5, ReceiptHandle=earlier["ReceiptHandle"])
    delete(sqs, name, [earlier])
    assert native.describe_queue(name).in_flight == 1
    native.update_queue(name, semantics="sqs")
    delete(sqs, name, [earlier])
    assert native.describe_queue(name).counts == raftq.SubscriptionCounts(settled=1)


def test_altered_and_foreign_handles_settle_nothing(sqs, native, name, url):
    neighbour = native.create_queue(name + "2", colocate_with=name).name
    send(sqs, url, *"abcde")
    send(sqs, neighbour, "c")
    real, foreign = (receive(sqs, each)[0]["ReceiptHandle"] for each in (url, neighbour))
    altered = [real[:n] + "AB"[real[n] == "A"] + real[n + 1 :] for n in range(len(real))]
    assert set(native.ack_leases(name, altered)) == {"invalid"}
    for handle in (foreign, altered[-1], "", "é", real + "A"):
        with refused("ReceiptHandleIsInvalid"):
            sqs.delete_message(QueueUrl=url, ReceiptHandle=handle)
    assert [native.describe_queue(each).in_flight for each in (name, neighbour)] == [5, 1]


def test_purge_includes_messages_in_flight(sqs, native, name, url):
    send(sqs, url, "a", "b")
    receive(sqs, url, 1)
    sqs.purge_queue(QueueUrl=url)
    assert native.describe_queue(name).counts == raftq.SubscriptionCounts(discarded=2)


def test_fifo_order_deduplication_and_receive_retries(sqs, other, name):
    url = create(sqs, name + ".fifo", ContentBasedDeduplication="true")
    with refused("MissingParameter"):
        sqs.send_message(QueueUrl=url, MessageBody="x")
    with refused("InvalidParameterValue"):
        send(sqs, url, "x")
    first = send(sqs, url, "a1", "a2", "a3", MessageGroupId="a")["Successful"]
    assert send(other, url, "a1", "b1", MessageGroupId="b")["Successful"][0] == first[0]
    held = receive(sqs, url, 2, ReceiveRequestAttemptId="try")
    assert bodies(held) == ["a1", "a2"]
    assert bodies(receive(other, url)) == ["b1"]
    assert receive(other, url, 2, ReceiveRequestAttemptId="try") == held
    delete(other, url, held)
    [last] = receive(other, url, VisibilityTimeout=0)
    assert last["Attributes"]["SequenceNumber"] == first[2]["SequenceNumber"]
    assert failures(delete(sqs, url, [last])) == {"0": "InvalidParameterValue"}


def test_deduplication_per_group(sqs, name):
    url = create(sqs, name + ".fifo", DeduplicationScope="messageGroup")
    for group in "aab":
        send(sqs, url, group, MessageGroupId=group, MessageDeduplicationId="same")
    with refused("InvalidParameterValue"):
        send(sqs, url, "x", MessageGroupId="a")
    assert bodies(receive(sqs, url)) == ["a", "b"]


def test_a_dedup_window_absorbs_sdk_retries(site, sqs, native, name, url):
    native.update_queue(name, dedup_window=60)
    retrying = site.sqs(sqs.meta.endpoint_url)
    retrying.meta.events.register("needs-retry", lambda attempts, **_: 0 if attempts < 3 else None)
    for _ in range(2):
        assert send(retrying, url, "x", "x")["ResponseMetadata"]["RetryAttempts"] == 2
    assert len(receive(sqs, url)) == 4


def test_native_and_sqs_clients_share_a_partitioned_queue(sqs, native, name):
    native.create_queue(name, partitions=4)
    send(sqs, name, "hi", MessageAttributes={"k": text("v")})
    [message] = native.receive(name)
    assert (message.body, message.headers) == (b"hi", {"k": "v"})
    message.ack()
    native.send_many(name, [b"\xff"] * 9, keys=[b"%d" % n for n in range(9)], headers={"n": 1})
    got = receive(sqs, name)
    assert bodies(got) == ["/w=="] * 9
    assert got[0]["MessageAttributes"] == {"n": text("1", "Number"), "raftq-body-encoding": text("base64")}
    delete(sqs, name, got)
    assert native.describe_queue(name).settled == 10


def test_a_full_queue_refuses(site, sqs, native, name):
    native.create_queue(name, max_messages=1)
    send(sqs, name, "a")
    with refused("OverLimit"):
        send(site.sqs(site.gateway(client_options={"timeout": 2})), name, "b")


def with_dead_letter_queue(sqs, name):
    dead = create(sqs, "dead" + name)
    policy = {"deadLetterTargetArn": ARN + "dead" + name, "maxReceiveCount": "2"}
    return create(sqs, name, RedrivePolicy=policy), dead, policy["deadLetterTargetArn"]


def task_in(status, sqs, arn):
    def reached():
        [task] = sqs.list_message_move_tasks(SourceArn=arn)["Results"]
        return task["Status"] == status and task

    return until(reached)


def test_a_dead_letter_keeps_its_attributes_through_a_chain_of_deleted_queues(sqs, name):
    urls = [create(sqs, name + "2")]
    for number in (1, 0):
        policy = {"deadLetterTargetArn": f"{ARN}{name}{number + 1}", "maxReceiveCount": 1}
        urls.insert(0, create(sqs, f"{name}{number}", RedrivePolicy=policy))
    send(sqs, urls[0], "poison", MessageAttributes={"n": text("1", "Number.int")})
    seen = receive(sqs, urls[0], VisibilityTimeout=0)
    for source, target in pairwise(urls):
        assert receive(sqs, source) == []
        until(lambda: attributes_of(sqs, target)["ApproximateNumberOfMessages"] == "1")  # noqa: B023
        sqs.delete_queue(QueueUrl=source)
        seen += receive(sqs, target, VisibilityTimeout=0)
    for number, each in enumerate(seen):
        del each["ReceiptHandle"]
        assert each["Attributes"].pop("ApproximateReceiveCount") == str(number + 1)
        source = each["Attributes"].pop("DeadLetterQueueSourceArn", None)
        assert source == (f"{ARN}{name}{number - 1}" if number else None)
    assert seen == [seen[0]] * 3


@pytest.mark.parametrize("suffix", ["", ".fifo"])
def test_redrive_and_move_back(sqs, other, name, suffix):
    url, dead, arn = with_dead_letter_queue(sqs, name + suffix)
    assert sqs.list_dead_letter_source_queues(QueueUrl=dead)["queueUrls"] == [url]
    fields = {"MessageDeduplicationId": "d"} if suffix else {}
    [sent] = send(sqs, url, "poison", MessageGroupId="g", **fields)["Successful"]
    assert [len(receive(sqs, url, VisibilityTimeout=0)) for _ in range(3)] == [1, 1, 0]
    [letter] = receive(sqs, dead, WaitTimeSeconds=20, VisibilityTimeout=0)
    assert letter["MessageId"] == sent["MessageId"]
    assert letter["Attributes"]["DeadLetterQueueSourceArn"] == ARN + name + suffix
    assert letter["Attributes"]["MessageGroupId"] == "g"
    assert "MessageAttributes" not in letter
    sqs.start_message_move_task(SourceArn=arn)
    assert task_in("COMPLETED", other, arn)["ApproximateNumberOfMessagesMoved"] == 1
    [back] = receive(sqs, url)
    assert (back["Body"], back["Attributes"]["MessageGroupId"]) == ("poison", "g")
    sqs.delete_queue(QueueUrl=url)
    assert receive(sqs, dead) == []


def test_message_groups_make_a_standard_queue_fair_and_block_nothing(sqs, url):
    send(sqs, url, *["none"] * 10)
    for _ in range(3):
        send(sqs, url, *["noisy"] * 10, MessageGroupId="noisy")
    assert set(bodies(receive(sqs, url, 4))) == {"none", "noisy"}
    sent = sqs.send_message(QueueUrl=url, MessageBody="quiet", MessageGroupId="q" * 128)
    assert "SequenceNumber" not in sent
    [quiet] = receive(sqs, url, 1)
    assert quiet["Attributes"]["MessageGroupId"] == "q" * 128
    rest = [each for _ in range(4) for each in receive(sqs, url)]
    groups = [each["Attributes"].get("MessageGroupId") for each in rest]
    assert (groups.count(None), groups.count("noisy")) == (8, 28)


@pytest.mark.parametrize("group", ["", "a b", "é", "g" * 129])
def test_a_standard_queue_validates_message_groups(sqs, url, group):
    with refused("InvalidParameterValue"):
        sqs.send_message(QueueUrl=url, MessageBody="x", MessageGroupId=group)
    assert failures(send(sqs, url, "x", MessageGroupId=group)) == {"0": "InvalidParameterValue"}


def test_a_move_task_fails_or_is_cancelled_without_loss(sqs, other, native, name):
    _, dead, arn = with_dead_letter_queue(sqs, name)
    native.send_many("dead" + name, [b"x"] * 50)
    sqs.start_message_move_task(SourceArn=arn)
    assert task_in("FAILED", other, arn)["FailureReason"] == "CouldNotDetermineMessageSource"
    slow = {"SourceArn": arn, "DestinationArn": ARN + name, "MaxNumberOfMessagesPerSecond": 1}
    handle = sqs.start_message_move_task(**slow)["TaskHandle"]
    with refused("InvalidParameterValue"):
        other.start_message_move_task(**slow)
    other.cancel_message_move_task(TaskHandle=handle)
    moved = task_in("CANCELLED", other, arn)["ApproximateNumberOfMessagesMoved"]
    assert native.describe_queue(name).ready == moved
    assert attributes_of(sqs, dead)["ApproximateNumberOfMessages"] == str(50 - moved)
    with refused("ResourceNotFoundException"):
        other.cancel_message_move_task(TaskHandle=handle)


def test_a_move_task_fails_on_a_paused_queue(sqs, native, name):
    _, _, arn = with_dead_letter_queue(sqs, name)
    native.send("dead" + name, b"x")
    native.pause_queue("dead" + name)
    sqs.start_message_move_task(SourceArn=arn, DestinationArn=ARN + name)
    assert task_in("FAILED", sqs, arn)["FailureReason"] == "QueuePaused"


def test_a_task_whose_gateway_died_fails_and_can_be_started_again(sqs, native, name):
    _, _, arn = with_dead_letter_queue(sqs, name)
    record = [0, 1, int(time.time()) - move_tasks.STALE_SECONDS - 1, None, None, 5, 2, "RUNNING"]
    native.update_labels("dead" + name, OwnLabels({"aws:Move:0": json.dumps(record)}))
    assert task_in("FAILED", sqs, arn)["FailureReason"] == "GatewayStopped"
    sqs.start_message_move_task(SourceArn=arn)
    task_in("COMPLETED", sqs, arn)


def test_redrive_allow_policy(sqs, name):
    sources = [name + str(n) * 48 for n in range(10)]
    allow = {"redrivePermission": "byQueue", "sourceQueueArns": [ARN + each for each in sources]}
    dead = create(sqs, name, RedriveAllowPolicy=allow)
    assert json.loads(attributes_of(sqs, dead)["RedriveAllowPolicy"]) == allow
    create(sqs, sources[-1], RedrivePolicy={"deadLetterTargetArn": ARN + name})
    with refused("InvalidParameterValue"):
        create(sqs, name + "x", RedrivePolicy={"deadLetterTargetArn": ARN + name})


def test_permissions_appear_in_the_policy(sqs, url):
    sqs.add_permission(QueueUrl=url, Label="l", AWSAccountIds=["1" * 12], Actions=["SendMessage"])
    [statement] = json.loads(attributes_of(sqs, url)["Policy"])["Statement"]
    assert (statement["Sid"], statement["Action"]) == ("l", "SQS:SendMessage")
    sqs.remove_permission(QueueUrl=url, Label="l")
    assert "Policy" not in attributes_of(sqs, url)


def test_encryption_with_a_rotated_key(site, sqs, name):
    old, new = b"o" * 32, b"n" * 32
    before, after = (site.sqs(site.gateway(encryption_keys={"*": k})) for k in ([old], [new, old]))
    url = create(before, name)
    assert attributes_of(sqs, url)["SqsManagedSseEnabled"] == "true"
    send(before, url, "s" * MIB)
    with refused("KmsNotFound"):
        receive(sqs, url)
    assert bodies(receive(after, url, VisibilityTimeout=0)) == ["s" * MIB]
    with raftq.Client(site.url) as keyless, pytest.raises(raftq.AccessDenied):
        keyless.receive(name)
