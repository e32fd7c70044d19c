"""SQS retries across a change of DeduplicationScope."""

import random
import time
from contextlib import closing
from functools import partial
from hashlib import sha256
from types import SimpleNamespace

import pytest
from gateway_support import Site, attributes_of, bodies, create, delete, receive, refused

import raftq
from raftq.base.reserved_names import OwnLabels
from raftq.broker.server.admin.fair_keys import KeyReader
from raftq.gateway.sqs import call, send_operations


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("scopes"))) as site:
        yield site


@pytest.fixture
def hasty(monkeypatch):
    """Gateways that start during the test cache nothing, so a change need not wait."""
    monkeypatch.setattr(call, "alru_cache", lambda **_: _uncached)
    monkeypatch.setattr(send_operations, "CACHE_AGE_SECONDS", 0)


def _uncached(function):
    """A copy, because every later cache would inherit an attribute of the function itself."""
    uncached = partial(function)
    uncached.cache_clear = lambda: None
    return uncached


def set_scope(sqs, url, scope):
    sqs.set_queue_attributes(QueueUrl=url, Attributes={"DeduplicationScope": scope})


def put(sqs, url, group, dedup_id="id"):
    sent = sqs.send_message(QueueUrl=url, MessageBody=group, MessageGroupId=group, MessageDeduplicationId=dedup_id)
    return sent["MessageId"], sent["SequenceNumber"]


def drain(sqs, url):
    found = []
    while messages := receive(sqs, url):
        delete(sqs, url, messages)
        found += messages
    return found


def run_model(gateways, url, seed, place, *, is_partitioned):
    """`place` stands for a group's partition. With several, a queue can only leave its initial scope."""
    choose, scope = random.Random(seed), "queue"
    by_group, by_queue, delivered = {}, {}, []
    for step in range(60):
        sqs, action = choose.choice(gateways), choose.random()
        if action < 0.25:
            wanted = choose.choice(("queue", "messageGroup"))
            if is_partitioned and wanted == "queue":
                with refused("InvalidAttributeValue"):
                    set_scope(sqs, url, wanted)
            else:
                set_scope(sqs, url, scope := wanted)
            continue
        if action < 0.35:
            delivered += drain(sqs, url)
            continue
        entries = []
        for number in range(choose.choice((1, 1, 4, 10))):
            text = str(step // 6 + choose.randrange(3))
            entry = {"Id": str(number), "MessageBody": text, "MessageGroupId": choose.choice("abc")}
            entries.append(entry | choose.choice(({}, {"MessageDeduplicationId": text})))
        results = sqs.send_message_batch(QueueUrl=url, Entries=entries)["Successful"]
        for entry, result in zip(entries, results, strict=True):
            group, sent = entry["MessageGroupId"], (result["MessageId"], result["SequenceNumber"])
            content = sha256(entry["MessageBody"].encode()).hexdigest()
            dedup_id = entry.get("MessageDeduplicationId", content)
            original = by_group.get((group, dedup_id))
            if scope == "queue":
                original = original or by_queue.get((place(group), dedup_id))
            if original:
                assert sent == original, (step, entry)
                continue
            assert sent not in by_group.values(), (step, entry)
            by_group[group, dedup_id] = sent
            if scope == "queue":
                by_queue[place(group), dedup_id] = sent
    delivered += drain(gateways[0], url)
    assert sorted(each["MessageId"] for each in delivered) == sorted(sent[0] for sent in by_group.values())


def places(client, name):
    """Where each group of the model goes."""
    receipts = {group: client.send(name, b"probe", key=group.encode()) for group in "abc"}
    client.purge_queue(name)
    return {g: (getattr(r, "cluster", ""), r.partition) for g, r in receipts.items()}.get


OPTIONS = {
    "ordering": "key",
    "dedup_window": 300,
    "semantics": "sqs",
    "labels": OwnLabels({"aws:ContentBasedDeduplication": "true"}),
}


@pytest.mark.usefixtures("hasty")
@pytest.mark.parametrize(("seed", "partitions"), [(1, 1), pytest.param(2, 1, marks=pytest.mark.soak), (3, 4)])
def test_random_sends_and_changes_match_a_model(site, seed, partitions):
    name = f"model-{seed}.fifo"
    with raftq.Client(site.url) as client:
        client.create_queue(name, partitions=partitions, **OPTIONS)
        place = places(client, name)
    run_model([site.sqs(site.gateway()) for _ in range(2)], name, seed, place, is_partitioned=partitions > 1)


@pytest.mark.usefixtures("hasty")
def test_a_federation_matches_the_model(tmp_path):
    with closing(Site(tmp_path / "b")) as b, closing(Site(tmp_path / "a")) as a, raftq.FederatedClient(a.url) as client:
        client.add_cluster("a", a.url)
        client.add_cluster("b", b.url)
        client.create_queue("q.fifo", clusters=["a", "b"], partitions=2, **OPTIONS)
        sqs = a.sqs(a.gateway(federation=True))
        run_model([sqs], "q.fifo", 4, places(client, "q.fifo"), is_partitioned=True)

        url = create(sqs, "moved.fifo")
        first = put(sqs, url, "a")
        set_scope(sqs, url, "messageGroup")
        assert put(sqs, url, "a") == first
        [source] = client.get_queue("moved.fifo").clusters
        client.move_queue("moved.fifo", to="b" if source == "a" else "a")
        assert put(sqs, url, "a")[1] == first[1]
        assert bodies(drain(sqs, url)) == ["a"]


@pytest.mark.usefixtures("hasty")
def test_a_send_is_new_if_the_originals_key_is_gone(site, monkeypatch):
    sqs = site.sqs(site.gateway())
    url = create(sqs, "gone.fifo")
    original = put(sqs, url, "a")
    set_scope(sqs, url, "messageGroup")
    monkeypatch.setattr(KeyReader, "read", lambda *_: None)
    assert put(sqs, url, "b") != original
    assert bodies(drain(sqs, url)) == ["a", "b"]


@pytest.mark.usefixtures("hasty")
def test_an_id_of_the_other_scope_expires(site):
    sqs = site.sqs(site.gateway())
    with raftq.Client(site.url) as client:
        url = create(sqs, "expiring.fifo")
        original = put(sqs, url, "a")
        set_scope(sqs, url, "messageGroup")
        assert put(sqs, url, "a") == original
        client.update_queue("expiring.fifo", dedup_window=0.01)
    time.sleep(0.02)
    assert put(sqs, url, "a") != original


@pytest.mark.usefixtures("hasty")
def test_only_a_recent_change_costs_a_lookup(site, monkeypatch):
    sqs = site.sqs(site.gateway())
    monkeypatch.setattr(send_operations, "original_in", None)
    url = create(sqs, "free.fifo")
    set_scope(sqs, url, "queue")
    put(sqs, url, "a")
    set_scope(sqs, url, "messageGroup")
    monkeypatch.setattr(send_operations, "time", SimpleNamespace(time=lambda: time.time() + 421))
    put(sqs, url, "a")


def test_a_queue_is_created_again_with_fewer_partitions(site, monkeypatch):
    monkeypatch.setattr(call, "_CACHE_SECONDS", 60)
    monkeypatch.setattr(call, "CACHE_AGE_SECONDS", 60)
    sqs, name = site.sqs(site.gateway()), "fewer.fifo"
    changed = {"labels": OwnLabels({send_operations.CHANGED_LABEL: str(int(time.time()))})}
    with raftq.Client(site.url) as client:
        client.create_queue(name, partitions=8, **OPTIONS | changed)
        assert not put(sqs, name, "a")[1].endswith("0000")
        client.delete_queue(name, force=True)
        client.create_queue(name, partitions=1, **OPTIONS)
        put(sqs, name, "a")
        assert [each.body for each in client.receive(name)] == [b"a"]


@pytest.mark.usefixtures("hasty")
@pytest.mark.parametrize("is_marked", [False, True])
def test_an_encrypted_queue_finds_retries(site, is_marked):
    sqs = site.sqs(site.gateway(encryption_keys={"*": [bytes(range(32))]}))
    url = create(sqs, f"secret-{is_marked}.fifo", SqsManagedSseEnabled=not is_marked)
    sqs.set_queue_attributes(QueueUrl=url, Attributes={"SqsManagedSseEnabled": "true"})
    original = put(sqs, url, "a")
    set_scope(sqs, url, "messageGroup")
    assert put(sqs, url, "a") == original != put(sqs, url, "b")
    assert bodies(drain(sqs, url)) == ["a", "b"]


@pytest.mark.usefixtures("hasty")
def test_several_partitions_do_not_promise_the_scope_of_the_whole_queue(site):
    sqs, name = site.sqs(site.gateway()), "partitioned.fifo"
    with raftq.Client(site.url) as client:
        client.create_queue(name, partitions=4, **OPTIONS)
    with refused("InvalidAttributeValue"):
        set_scope(sqs, name, "queue")
    with refused("QueueAlreadyExists"):
        create(sqs, name, DeduplicationScope="queue")
    assert "DeduplicationScope" not in attributes_of(sqs, create(sqs, name))
    set_scope(sqs, name, "messageGroup")
    assert attributes_of(sqs, name)["DeduplicationScope"] == "messageGroup"
