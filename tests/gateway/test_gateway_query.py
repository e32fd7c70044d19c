"""The query protocol. botocore serializes the requests and parses the XML, as its old versions did."""

import hashlib
import json
import random
from base64 import b64decode
from contextlib import closing
from urllib.parse import quote_plus, urlencode
from uuid import uuid4
from xml.etree.ElementTree import fromstring

import pytest
from gateway_support import Site, attributes_of, bodies, create, delete, failures, http, receive, refused, send

import raftq
from raftq.gateway.sqs import endpoint, sqs_message
from raftq.gateway.sqs.endpoint import OPERATIONS

ARN = "arn:aws:sqs:us-east-1:000000000000:"
FORM = {"Content-Type": "application/x-www-form-urlencoded"}
AWKWARD = ' <a b="c">&amp; &#13; ]]> \r\n\r\t+%20=\'é😀\x85\u2028 '


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"))) as site:
        site.endpoint = site.gateway()
        yield site


@pytest.fixture(scope="module")
def old(site):
    return site.sqs(site.endpoint, query=True)


@pytest.fixture(scope="module")
def new(site):
    return site.sqs(site.endpoint)


@pytest.fixture
def url(new):
    return create(new, uuid4().hex)


def md5(text):
    return hashlib.md5(text.encode(), usedforsecurity=False).hexdigest()


def test_every_action(site, new):
    old, used = site.sqs(site.endpoint, query=True), set()
    old.meta.events.register("before-call", lambda model, **_: used.add(model.name))
    dead = old.create_queue(QueueName="all-dead", tags={"a": "<1>", "b": ""})["QueueUrl"]
    policy = {"deadLetterTargetArn": ARN + "all-dead", "maxReceiveCount": 9}
    url = create(old, "all", RedrivePolicy=policy)
    assert old.get_queue_url(QueueName="all")["QueueUrl"] == url
    pages = old.get_paginator("list_queues").paginate(QueueNamePrefix="all", MaxResults=1)
    assert [page["QueueUrls"] for page in pages] == [[url], [dead]]
    assert old.list_dead_letter_source_queues(QueueUrl=dead)["queueUrls"] == [url]
    old.tag_queue(QueueUrl=dead, Tags={"c": "3", "d": "4"})
    old.untag_queue(QueueUrl=dead, TagKeys=["c", "d"])
    assert old.list_queue_tags(QueueUrl=dead)["Tags"] == {"a": "<1>", "b": ""}
    old.set_queue_attributes(QueueUrl=url, Attributes={"VisibilityTimeout": "600"})
    old.add_permission(QueueUrl=url, Label="l", AWSAccountIds=["1" * 12], Actions=["SendMessage"])
    assert attributes_of(old, url) == attributes_of(new, url)
    old.remove_permission(QueueUrl=url, Label="l")

    old.send_message(QueueUrl=url, MessageBody="first", DelaySeconds=0)
    sent = send(old, url, *"abcdefghi", "\x01")
    assert [each["Id"] for each in sent["Successful"]] == list("012345678")
    assert (failures(sent), sent["Failed"][0]["SenderFault"]) == ({"9": "InvalidMessageContents"}, True)
    first, *rest = got = receive(old, url)
    assert bodies(got) == ["first", *"abcdefghi"]
    handle = {"ReceiptHandle": first["ReceiptHandle"]}
    old.change_message_visibility(QueueUrl=url, VisibilityTimeout=100, **handle)
    entries = [{"Id": "x", "VisibilityTimeout": 100, **handle}]
    changed = old.change_message_visibility_batch(QueueUrl=url, Entries=entries)
    assert changed["Successful"] == [{"Id": "x"}]
    old.delete_message(QueueUrl=url, **handle)
    assert len(delete(old, url, rest)["Successful"]) == 9

    send(old, dead, *"0123456789")
    task = {"SourceArn": ARN + "all-dead", "DestinationArn": ARN + "all"}
    handle = old.start_message_move_task(**task, MaxNumberOfMessagesPerSecond=1)["TaskHandle"]
    [listed] = old.list_message_move_tasks(SourceArn=task["SourceArn"])["Results"]
    assert (task | {"ApproximateNumberOfMessagesToMove": 10}).items() <= listed.items()
    assert old.cancel_message_move_task(TaskHandle=handle)["ApproximateNumberOfMessagesMoved"] < 10
    old.purge_queue(QueueUrl=url)
    old.delete_queue(QueueUrl=url)
    with refused("NonExistentQueue"):
        old.get_queue_url(QueueName="all")
    assert used == set(OPERATIONS)


def test_text_stays_text_between_the_protocols(old, new, url):
    given = {
        "naïve": {"DataType": "String.x", "StringValue": AWKWARD},
        "blob": {"DataType": "Binary", "BinaryValue": bytes(range(256))},
    }
    for sender, receiver in ((old, old), (old, new), (new, old)):
        for body in (AWKWARD, " ", "\r"):
            sent = sender.send_message(QueueUrl=url, MessageBody=body, MessageAttributes=given)
            [got] = receive(receiver, url)
            assert (got["Body"], got["MessageAttributes"]) == (body, given)
            assert got["MD5OfBody"] == sent["MD5OfMessageBody"] == md5(body)
            assert got["MD5OfMessageAttributes"] == sent["MD5OfMessageAttributes"]


def test_the_largest_message_fits_a_form(old, url):
    send(old, url, body := "é" * (1 << 19))
    assert bodies(receive(old, url)) == [body]


def test_native_characters_that_xml_cannot_carry(site, old, url):
    name = url.rpartition("/")[2]
    with raftq.Client(site.url) as native:
        native.send(name, b"a\0\x1b", key=b"\1", headers={"text": "\0", "\2": "ok"})
        native.update_labels(name, {"label": "\0"})
    [got] = receive(old, url)
    assert (b64decode(got["Body"]), got["MD5OfBody"]) == (b"a\0\x1b", md5(got["Body"]))
    expected = {
        "text": sqs_message.MessageAttribute("Binary", binary_value=b"\0"),
        "\\x02": sqs_message.MessageAttribute("String", "ok"),
        "raftq-body-encoding": sqs_message.MessageAttribute("String", "base64"),
    }
    assert got["MessageAttributes"].keys() == expected.keys()
    assert got["MessageAttributes"]["text"]["BinaryValue"] == b"\0"
    assert got["MD5OfMessageAttributes"] == sqs_message.attributes_md5(expected)
    assert old.list_queue_tags(QueueUrl=url)["Tags"] == {"label": "\\x00"}


def test_get_and_post_at_a_queue_url(url):
    assert http("GET", f"{url}?Action=SendMessage&MessageBody=a+b%2B").status == 200
    assert http("POST", f"{url}/", "Action=SendMessage&MessageBody=c", FORM).status == 200
    assert http("HEAD", f"{url}?Action=ReceiveMessage").status == 405
    reply = http("POST", f"{url}?Action=ReceiveMessage&MaxNumberOfMessages=9&AttributeName=All")
    root = fromstring(reply.text)
    assert [each.text for each in root.iterfind(".//{*}Body")] == ["a b+", "c"]
    assert root.findtext(".//{*}RequestId") == reply.headers["x-amzn-RequestId"]
    assert "<Name>SentTimestamp</Name>" in reply.text
    assert "<ReceiveMessageResult/>" in http("GET", f"{url}?Action=ReceiveMessage").text
    change = "Action=SetQueueAttributes&Attribute.Name=DelaySeconds&Attribute.Value=7"
    assert http("POST", url, change, FORM).status == 200
    query = f"{url}?Action=GetQueueAttributes&AttributeName.1=DelaySeconds"
    document = json.loads(http("GET", query, headers={"Accept": "application/json"}).text)
    result = document["GetQueueAttributesResponse"]["GetQueueAttributesResult"]
    assert result == {"Attributes": [{"Name": "DelaySeconds", "Value": "7"}]}
    assert "NonExistentQueue" in http("GET", query.replace("0" * 12, "1" * 12)).text
    bare = http("GET", url)
    assert (bare.status, bare.text) == (404, "<UnknownOperationException/>")


SEND = "Action=SendMessage&MessageBody="
BAD_FORMS = {
    "no action": ("Version=2012-11-05", "MissingAction"),
    "unknown action": ("Action=%3Cb%3E%00", "InvalidAction"),
    "not for a queue": ("Action=ListQueues", "InvalidAction"),
    "no body": ("Action=SendMessage", "MissingParameter"),
    "control character": (SEND + "%00", "InvalidMessageContents"),
    "surrogate": (SEND + "%ED%A0%80", "InvalidMessageContents"),
    "not UTF-8": (SEND + "%FF", "MalformedQueryString"),
    "bad escape": (SEND + "100%", "MalformedQueryString"),
    "twice": (SEND + "a&MessageBody=b", "MalformedQueryString"),
    "value and fields": (SEND + "a&MessageBody.1=b", "MalformedQueryString"),
    "not a number": (SEND + "a&DelaySeconds=" + "9" * 10**5, "InvalidParameterValue"),
    "huge index": (SEND + "a&MessageAttribute.999999999999.Name=a", "MalformedQueryString"),
    "negative index": (SEND + "a&MessageAttribute.-1.Name=a", "MalformedQueryString"),
    "deep": (SEND + "a&" + "A.1." * 10**5 + "B=c", "MalformedQueryString"),
    "many": ("&" * 10**6, "MalformedQueryString"),
    "JSON": ('{"MessageBody":"&Action=DeleteQueue&"}', "MalformedQueryString"),
    "no name": (SEND + "a&MessageAttribute.1.Value.DataType=String", "MissingParameter"),
    "no value": (SEND + "a&MessageAttribute.1.Name=a", "MissingParameter"),
    "bad base64": (
        SEND + "a&MessageAttribute.1.Name=a&MessageAttribute.1.Value.DataType=Binary"
        "&MessageAttribute.1.Value.BinaryValue=!",
        "InvalidParameterValue",
    ),
    "empty batch": ("Action=SendMessageBatch&Entries=", "AWS.SimpleQueueService.EmptyBatchRequest"),
}


@pytest.mark.parametrize("case", BAD_FORMS)
def test_bad_forms(site, new, case):
    form, code = BAD_FORMS[case]
    reply = http("POST", url := create(new, "untouched"), form, FORM)
    error = fromstring(reply.text).find("{*}Error")
    assert (reply.status, error.findtext("{*}Type"), error.findtext("{*}Code")) == (400, "Sender", code)
    assert receive(new, url) == []


def test_random_forms_never_fail_the_gateway(url):
    rng = random.Random(1)
    words = ["1", "2", "0", "Name", "Key", "Value", "DataType", "Id", "member", "StringListValue"]
    roots = ["Attribute", "Tag", "TagKey", "MessageAttribute", "SendMessageBatchRequestEntry"]
    roots += ["MessageBody", "AttributeName", "MaxResults", "QueueName", "SourceArn", "Label"]
    actions = sorted(set(OPERATIONS) - {"DeleteQueue"})
    for _ in range(300):
        form = {"Action": rng.choice(actions)}
        for _ in range(rng.randrange(5)):
            name = ".".join([rng.choice(roots), *rng.choices(words, k=rng.randrange(4))])
            form[name] = rng.choice(["", "1", "String", "<\0"])
        reply = http("POST", url, urlencode(form), FORM)
        assert reply.status in {200, 400, 404}, form
        fromstring(reply.text)


def test_unquoting_matches_the_standard_library():
    rng = random.Random(2)
    for _ in range(500):
        text = "".join(rng.choices("=%+ _\r\n\t3Dé😀", k=rng.randrange(12)))
        for safe in ("", "=\r\n\t"):
            assert endpoint.parse_form(f"a={quote_plus(text, safe)}".encode()) == {"a": text}


@pytest.mark.parametrize(
    "headers",
    [{"Sec-Fetch-Site": "cross-site"}, {"Origin": "null"}, {"User-Agent": "Mozilla/5.0", "Accept-Language": "en"}],
)
def test_a_web_page_cannot_use_an_open_cluster(new, url, headers):
    assert http("GET", f"{url}?Action=DeleteQueue", headers=headers).status == 403
    assert http("POST", url, "Action=DeleteQueue", FORM | headers).status == 403
    assert attributes_of(new, url)


def test_half_a_surrogate_pair_in_json_fails_its_own_entry(new, url):
    for half in ("\ud83d", "\ude00", "\ud83dx"):
        assert failures(send(new, url, half, "😀")) == {"0": "InvalidMessageContents"}


def test_json_errors_name_the_query_code(site):
    headers = {"Content-Type": "application/x-amz-json-1.0", "X-Amz-Target": "AmazonSQS.ListQueues"}
    reply = http("POST", site.endpoint, '{"MaxResults":0}', headers)
    assert reply.headers["x-amzn-query-error"] == "InvalidParameterValue;Sender"
    assert json.loads(reply.text)["__type"].endswith("#InvalidParameterValueException")


def test_the_trace_header_becomes_a_system_attribute(site, new, url):
    explicit = {"AWSTraceHeader": {"DataType": "String", "StringValue": "Root=2"}}
    for query in (False, True):
        sqs = site.sqs(site.endpoint, query=query)
        sqs.meta.events.register(
            "before-sign", lambda request, **_: request.headers.add_header("X-Amzn-Trace-Id", "Root=1")
        )
        assert "MD5OfMessageSystemAttributes" not in sqs.send_message(QueueUrl=url, MessageBody="a")
        send(sqs, url, "b")
        send(sqs, url, "c", MessageSystemAttributes=explicit)
        traces = [each["Attributes"]["AWSTraceHeader"] for each in receive(sqs, url)]
        assert traces == ["Root=1", "Root=1", "Root=2"]


def test_nulls_and_query_parameters_in_json_are_ignored(site, new, url):
    send(new, url, "x")
    headers = {"Content-Type": "application/x-amz-json-1.0", "X-Amz-Target": "AmazonSQS.ReceiveMessage"}
    fields = {"QueueUrl": url, "AttributeName.1": "All", "MessageAttributeNames": None}
    reply = http("POST", site.endpoint, json.dumps(fields), headers)
    assert bodies(json.loads(reply.text)["Messages"]) == ["x"]


def test_refusals_below_sqs_are_xml_too(site, old, url):
    with refused("ContentTooLarge"):
        send(old, url, "é" * 800_000)
    reply = http("POST", site.endpoint, "Action=ListQueues", FORM | {"Host": "other.example"})
    assert "--allow-host" in fromstring(reply.text).findtext(".//{*}Message")
