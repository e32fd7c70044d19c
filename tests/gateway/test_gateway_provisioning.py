"""What Terraform and similar tools set: policies, encryption and ARNs of another region."""

import json
import random
from contextlib import closing, suppress
from uuid import uuid4

import pytest
from gateway_support import Site, attributes_of, bodies, create, receive, refused, send, until

import raftq
from raftq.client.encryption import MARK

KEY = b"k" * 32
ARN = "arn:aws:sqs:eu-west-2:000000000000:"
SSE = "SqsManagedSseEnabled"
MIB = 1 << 20


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    data = tmp_path_factory.mktemp("data")
    with closing(Site(data)) as site:
        site.data = data
        yield site


@pytest.fixture(scope="module")
def sqs(site):
    """A client of a gateway like that of `raftq dev`."""
    endpoint = site.gateway(encryption_keys={"*": [KEY]}, encrypt_by_default=False)
    return site.sqs(endpoint, region_name="eu-west-2")


@pytest.fixture
def name():
    return uuid4().hex


def is_on_disk(site, text):
    files = [each for each in site.data.rglob("segment-*") if each.is_file()]
    return any(text.encode() in each.read_bytes() for each in files)


def apply(sqs, url, **attributes):
    """Set attributes, and check them as Terraform does before it goes on."""
    values = {k: json.dumps(v) if isinstance(v, dict) else v for k, v in attributes.items()}
    reply = sqs.set_queue_attributes(QueueUrl=url, Attributes=values)
    assert_no_drift(sqs, url, attributes)
    return reply


def assert_no_drift(sqs, url, expected):
    present = {"KmsDataKeyReusePeriodSeconds": "300"} | attributes_of(sqs, url)
    for key, value in expected.items():
        text = present.get(key, "")
        assert (json.loads(text) if isinstance(value, dict) else text) == value, key


def topic_policy(name):
    statement = {
        "Sid": "topic",
        "Effect": "Allow",
        "Principal": {"Service": "sns.amazonaws.com"},
        "Action": "sqs:SendMessage",
        "Resource": ARN + name,
        "Condition": {"ArnEquals": {"aws:SourceArn": "arn:aws:sns:eu-west-2:000000000000:é"}},
    }
    return {"Version": "2012-10-17", "Statement": [statement]}


@pytest.mark.parametrize("suffix", ["", ".fifo"])
def test_the_calls_of_terraform(sqs, name, suffix):
    name, dead_name = name + suffix, f"{name}-dead{suffix}"
    defaults = {
        "KmsDataKeyReusePeriodSeconds": "300",
        "MaximumMessageSize": "262144",
        "MessageRetentionPeriod": "345600",
        "VisibilityTimeout": "30",
    }
    dead = create(sqs, dead_name, **defaults)
    redrive = {"deadLetterTargetArn": ARN + dead_name, "maxReceiveCount": 4}
    wanted = defaults | {SSE: "true", "RedrivePolicy": redrive, "Policy": topic_policy(name)}
    url = create(sqs, name, **wanted)
    assert create(sqs, name, **wanted) == url
    assert_no_drift(sqs, url, wanted)
    sqs.tag_queue(QueueUrl=url, Tags={str(number): "x" for number in range(50)})
    allow = {"redrivePermission": "byQueue", "sourceQueueArns": [ARN + name]}
    apply(sqs, dead, RedriveAllowPolicy=allow)
    apply(sqs, dead, RedriveAllowPolicy={"redrivePermission": "allowAll", "sourceQueueArns": []})
    apply(sqs, url, KmsMasterKeyId="alias/aws/sqs", KmsDataKeyReusePeriodSeconds="600")
    assert attributes_of(sqs, url)[SSE] == "false"
    apply(sqs, url, KmsMasterKeyId="", KmsDataKeyReusePeriodSeconds="300", **{SSE: "true"})
    apply(sqs, url, RedrivePolicy=redrive | {"maxReceiveCount": 5}, MaximumMessageSize=str(MIB))
    assert len(sqs.list_queue_tags(QueueUrl=url)["Tags"]) == 50
    apply(sqs, url, Policy="", RedrivePolicy="")
    apply(sqs, dead, RedriveAllowPolicy="")
    for each in (url, dead):
        sqs.delete_queue(QueueUrl=each)
        with refused("NonExistentQueue"):
            attributes_of(sqs, each)


def test_an_open_cluster_says_that_a_policy_is_not_enforced(sqs, name, caplog):
    url, policy = create(sqs, name), topic_policy(name)
    headers = apply(sqs, url, Policy=policy)["ResponseMetadata"]["HTTPHeaders"]
    assert "not enforced" in headers["x-raftq-warning"]
    assert "not enforced" in caplog.text
    statement = {"QueueUrl": url, "AWSAccountIds": ["1" * 12], "Actions": ["PurgeQueue"]}
    with refused("InvalidParameterValue"):
        sqs.add_permission(Label="topic", **statement)
    sqs.add_permission(Label="added", **statement)

    def labels():
        return [each["Sid"] for each in json.loads(attributes_of(sqs, url)["Policy"])["Statement"]]

    assert labels() == ["topic", "added"]
    sqs.remove_permission(QueueUrl=url, Label="topic")
    assert labels() == ["added"]
    apply(sqs, url, Policy=policy | {"Id": random.Random(1).randbytes(3900).hex()})
    apply(sqs, url, Policy=policy)


def test_a_policy_that_does_not_fit_changes_nothing(sqs, name):
    url = create(sqs, name)
    sqs.tag_queue(QueueUrl=url, Tags={str(number): "" for number in range(50)})
    with refused("InvalidParameterValue"):
        apply(sqs, url, DelaySeconds="5", Policy={"Id": random.Random(1).randbytes(4000).hex()})
    assert_no_drift(sqs, url, {"DelaySeconds": "0", "Policy": ""})


def test_encryption_is_switched_on_and_off_with_a_backlog(site, sqs, name):
    url, texts = create(sqs, name), [uuid4().hex for _ in range(4)]
    changes = [{}, {SSE: "true"}, {"KmsMasterKeyId": "key"}, {"KmsMasterKeyId": ""}]
    for text, change in zip(texts, changes, strict=True):
        apply(sqs, url, DelaySeconds="0", **change)
        send(sqs, url, text)
    assert [is_on_disk(site, text) for text in texts] == [True, False, False, True]
    assert bodies(receive(sqs, url, VisibilityTimeout=0)) == texts
    with raftq.Client(site.url, encryption_keys={"*": KEY}) as native:
        assert sorted(each.body.decode() for each in native.receive(name, max_messages=9)) == sorted(texts)


def test_a_native_client_without_the_key_takes_nothing(site, sqs, name):
    send(sqs, url := create(sqs, name, **{SSE: "true"}), "s" * MIB)
    with raftq.Client(site.url) as native, pytest.raises(raftq.AccessDenied):
        native.receive(name)
    with refused("KmsNotFound"):
        send(site.sqs(site.gateway()), url, "plain")
    assert bodies(receive(sqs, url, WaitTimeSeconds=20)) == ["s" * MIB]


@pytest.mark.parametrize(("source", "target"), [("true", "false"), ("false", "true")])
def test_a_queue_and_its_dead_letter_queue_may_differ(site, sqs, name, source, target):
    url, dead = create(sqs, name, **{SSE: source}), create(sqs, name + "-dead", **{SSE: target})
    apply(sqs, url, RedrivePolicy={"deadLetterTargetArn": ARN + name + "-dead", "maxReceiveCount": 1})
    send(sqs, url, text := uuid4().hex)
    assert [bodies(receive(sqs, url, VisibilityTimeout=0)) for _ in "ab"] == [[text], []]
    assert bodies(receive(sqs, dead, WaitTimeSeconds=20, VisibilityTimeout=0)) == [text]
    sqs.start_message_move_task(SourceArn=ARN + name + "-dead")
    assert bodies(until(lambda: receive(sqs, url))) == [text]
    assert is_on_disk(site, text) == (source == "false")


def test_a_gateway_that_encrypts_by_default_follows_the_dead_letter_queue(site, name):
    sqs = site.sqs(site.gateway(encryption_keys={"*": [KEY]}))
    for source, target in (("true", "false"), ("false", "true")):
        create(sqs, dead := name + target, **{SSE: target})
        redrive = {"deadLetterTargetArn": ARN + dead, "maxReceiveCount": 1}
        url = create(sqs, f"{dead}-source", RedrivePolicy=redrive, **{SSE: source})
        send(sqs, url, text := uuid4().hex)
        apply(sqs, url, **{SSE: target})
        assert bodies(receive(sqs, url)) == [text]
        assert not is_on_disk(site, text)


def by_send(client, name, body):
    client.send(name, body)


def by_send_many(client, name, body):
    client.send_many(name, [body])


def by_transaction(client, name, body):
    with client.transaction() as transaction:
        transaction.send(name, body)


NATIVE_SENDS = [by_send, by_send_many, by_transaction]


@pytest.mark.parametrize("native_send", NATIVE_SENDS)
def test_a_native_producer_encrypts_for_a_queue_with_a_plain_dead_letter_queue(site, name, native_send):
    sqs = site.sqs(site.gateway(encryption_keys={"*": [KEY]}))
    create(sqs, name + "-dead", **{SSE: "false"})
    url = create(sqs, name, RedrivePolicy={"deadLetterTargetArn": ARN + name + "-dead"})
    texts = [uuid4().hex for _ in range(2)]
    with raftq.Client(site.url) as native, pytest.raises(raftq.AccessDenied, match="give the client its key"):
        native_send(native, name, b"refused")
    for holder, text in zip(("*", name), texts, strict=True):
        with raftq.Client(site.url, encryption_keys={holder: KEY}) as native:
            native_send(native, name, text.encode())
        assert not is_on_disk(site, text)
    assert bodies(receive(sqs, url)) == texts


@pytest.mark.parametrize("native_send", NATIVE_SENDS)
def test_a_running_producer_follows_a_switch_of_encryption(site, sqs, name, native_send):
    def is_refused():
        try:
            native_send(keyless, name, b"plain")
        except raftq.AccessDenied, raftq.InvalidArgument:
            return True
        return False

    def is_encrypted():
        native_send(keyed, name, (text := uuid4().hex).encode())
        return not is_on_disk(site, text)

    url = create(sqs, name)
    with raftq.Client(site.url) as keyless, raftq.Client(site.url, encryption_keys={"*": KEY}) as keyed:
        assert not is_refused()
        assert not is_encrypted()
        apply(sqs, url, **{SSE: "true"})
        assert is_refused()
        assert is_refused()
        with suppress(raftq.InvalidArgument):  # A transaction is not repeated by itself.
            assert is_encrypted()
        assert is_encrypted()
        apply(sqs, url, **{SSE: "false"})
        assert not is_refused()
        until(lambda: not is_encrypted())


def test_running_senders_store_no_plain_text_after_a_switch_through_another_gateway(site, sqs, name):
    url, texts = create(sqs, name), [uuid4().hex for _ in range(2)]
    other = site.sqs(site.gateway(encryption_keys={"*": [KEY]}))
    with raftq.Client(site.url, encryption_keys={"*": KEY}) as native:
        for _ in range(20):  # The caller's thread borrows the connection.
            native.send(name, b"plain")
        send(other, name, "plain")
        apply(sqs, url, **{SSE: "true"})
        native.send(name, texts[0].encode())
        send(other, name, texts[1])
        found = [each.body.decode() for each in native.receive(name, max_messages=30)]
    assert found == ["plain"] * 21 + texts
    assert not any(is_on_disk(site, text) for text in texts)


def test_a_native_producer_encrypts_the_error_of_a_dead_letter_that_it_passes_on(site, sqs, name):
    create(sqs, name, **{SSE: "true"})
    with raftq.Client(site.url, encryption_keys={"*": KEY}) as native:
        native.send(name, b"x", headers={"raftq-dead-error": (error := uuid4().hex)})
        assert not is_on_disk(site, error)
        assert native.receive(name)[0].headers["raftq-dead-error"] == error


def dead_letter(sqs, url):
    assert [len(receive(sqs, url, VisibilityTimeout=0)) for _ in "ab"] == [1, 0]


def test_the_largest_message_fits_right_after_encryption_is_switched_on(site, sqs, name):
    dead = create(sqs, name + "-dead")
    redrive = {"deadLetterTargetArn": ARN + name + "-dead", "maxReceiveCount": 1}
    send(sqs, url := create(sqs, name, RedrivePolicy=redrive), "a" * MIB)
    dead_letter(sqs, url)
    until(lambda: attributes_of(sqs, dead)["ApproximateNumberOfMessages"] == "1")
    other = site.sqs(site.gateway(encryption_keys={"*": [KEY]}))
    send(other, name, "b")
    apply(sqs, url, **{SSE: "true"})
    sqs.start_message_move_task(SourceArn=ARN + name + "-dead")
    until(lambda: attributes_of(sqs, url)["ApproximateNumberOfMessages"] == "2")
    apply(other, name, DelaySeconds="0")  # Clears that gateway's cache, but not its producer's.
    send(other, name, "c" * MIB)
    found = [bodies(receive(sqs, url, 1)) for _ in "bac"]
    assert found == [["b"], ["a" * MIB], ["c" * MIB]]


def test_a_consumer_without_the_key_keeps_a_group_in_order(site, sqs, name):
    url = create(sqs, name + ".fifo", ContentBasedDeduplication="true", **{SSE: "true"})
    sqs.send_message(QueueUrl=url, MessageBody="first", MessageGroupId="a")
    apply(sqs, url, **{SSE: "false"})
    with raftq.Client(site.url) as native:
        native.send_many(name + ".fifo", [b"second", b"other"], keys=[b"a", b"b"])
        [other] = native.receive(name + ".fifo", max_messages=10)
        assert other.body == b"other"
        native.ack([other])
    assert bodies(receive(sqs, url, WaitTimeSeconds=20))[0] == "first"


def test_a_native_dead_letter_queue_delivers_the_plain_text(site, sqs, name):
    with raftq.Client(site.url, encryption_keys={"*": KEY}) as native:
        native.create_queue(dead := name + "-dead", max_message_bytes=2 * MIB)
        send(sqs, url := create(sqs, name, **{SSE: "true"}), "secret")
        apply(sqs, url, **{SSE: "false"})
        apply(sqs, url, RedrivePolicy={"deadLetterTargetArn": ARN + dead, "maxReceiveCount": 1})
        dead_letter(sqs, url)
        assert bodies(receive(sqs, dead, WaitTimeSeconds=20, VisibilityTimeout=0)) == ["secret"]
        native.send(dead, lookalike := MARK + bytes(60))
        found = until(lambda: native.receive(dead, max_messages=2))
        assert [each.body for each in found] == [b"secret", lookalike]


@pytest.mark.parametrize(
    ("by_default", "first", "second"), [(False, "false", "false"), (True, "true", "false"), (True, "false", "true")]
)
def test_a_recreated_dead_letter_queue_takes_encrypted_messages(site, name, by_default, first, second):
    sqs = site.sqs(site.gateway(encryption_keys={"*": [KEY]}, encrypt_by_default=by_default))
    dead = create(sqs, name + "-dead", **{SSE: first})
    redrive = {"deadLetterTargetArn": ARN + name + "-dead", "maxReceiveCount": 1}
    send(sqs, url := create(sqs, name, RedrivePolicy=redrive, **{SSE: "true"}), "s" * MIB)
    sqs.delete_queue(QueueUrl=dead)
    create(sqs, name + "-dead", **{SSE: second})
    until(lambda: not receive(sqs, url, VisibilityTimeout=0))
    assert bodies(until(lambda: receive(sqs, dead))) == ["s" * MIB]


def test_a_native_queue_keeps_its_encryption_setting(site, sqs, name):
    with raftq.Client(site.url) as native:
        native.create_queue(name)
    with refused("InvalidAttributeValue"):
        apply(sqs, name, **{SSE: "true"})
    with refused("InvalidAttributeValue"):
        create(sqs, name + "2", RedrivePolicy={"deadLetterTargetArn": ARN + name}, **{SSE: "true"})
