"""Dead letters: listed in pages, chosen by reason and partition, made ready again, discarded."""

import pytest
from support.server_world import bodies_of

from raftq.base.batch import Batch
from raftq.base.wire import requests
from raftq.broker.server.admin import group_operations
from raftq.errors import InvalidArgument


def sentence(client, queue, bodies, *, partition=0, reject=False):
    """Messages that become dead letters at once, for one reason or the other."""
    client.publish(queue, bodies, partition=partition)
    session = client.open_session(queue["partitions"][partition]["group"])
    found = client.receive(session, queue, partitions=(partition,))
    client.settle(session, queue, found, requests.NACK, reason="no use", reject=reject)


def letters(client, queue, **asked):
    """What is found, and where to ask on."""
    fields = {"subscription": "default", "limit": 1_000, **asked}
    reply = client.control(do="dead_letters", name=queue["name"], **fields)
    return list(map(body_of, reply["letters"])), reply["more"]


def body_of(letter):
    return Batch(letter["batch"]).bodies()[letter["position"]]


def test_dead_letters_of_no_subscription_are_an_error(client):
    client.create("plain", partitions=2)
    with pytest.raises(InvalidArgument, match="no subscription 'nosub'"):
        client.control(do="dead_letters", name="plain", subscription="nosub", limit=10)


def test_dead_letters_are_listed_and_redriven(client):
    queue = client.create("poison", partitions=1, delivery_limit=1)
    client.publish(queue, [b"bad", b"good"])
    session = client.open_session(queue["partitions"][0]["group"])
    delivered = client.receive(session, queue)
    client.settle(session, queue, delivered, requests.NACK, reason="no use")
    found = client.control(do="dead_letters", name="poison", subscription="default", limit=10)["letters"]
    assert [(body_of(each), each["error"]) for each in found] == [(b"bad", "no use"), (b"good", "no use")]
    asked = {"do": "redrive", "name": "poison", "subscription": "default"}
    assert client.control(**asked, dry_run=True)["redriven"] == 2
    assert client.control(**asked, dry_run=False, offsets=[[0, 1]])["redriven"] == 1
    assert bodies_of(client.receive(session, queue)) == [b"good"]
    purge = client.control(do="purge_dead", name="poison", subscription="default")
    assert purge == {"purged": 1}


def test_what_is_rejected_is_a_dead_letter_at_once(client):
    queue = client.create("rejecting", partitions=1)
    client.publish(queue, [b"bad"])
    session = client.open_session(queue["partitions"][0]["group"])
    delivered = client.receive(session, queue)
    client.settle(session, queue, delivered, requests.NACK, reason="no use", reject=True)
    asked = {"name": queue["name"], "subscription": "default"}
    (letter,) = client.control(do="dead_letters", limit=10, **asked)["letters"]
    assert (body_of(letter), letter["reason"], letter["error"]) == (b"bad", "rejected", "no use")
    assert letter["history"][0][4] == "rejected"
    with pytest.raises(InvalidArgument, match="purge_dead has no field"):
        client.try_control(do="purge_dead", reason="rejected", **asked)
    redriven = client.control(do="redrive", reason="rejected", dry_run=False, **asked)
    assert redriven == {"redriven": 1, "by_reason": {"rejected": 1}}


def test_dead_letters_by_reason_and_partition(client):
    queue = client.create("chosen", partitions=2, delivery_limit=1)
    sentence(client, queue, [b"a", b"b"], partition=0)
    sentence(client, queue, [b"c"], partition=0, reject=True)
    sentence(client, queue, [b"d", b"e"], partition=1, reject=True)
    assert letters(client, queue) == ([b"a", b"b", b"c", b"d", b"e"], [])
    assert letters(client, queue, reason="rejected") == ([b"c", b"d", b"e"], [])
    assert letters(client, queue, reason="rejected", partition=0) == ([b"c"], [])
    asked = {"do": "redrive", "name": "chosen", "subscription": "default"}
    found = client.control(**asked, reason="rejected", partition=1, dry_run=False)
    assert found == {"redriven": 2, "by_reason": {"rejected": 2}}
    assert letters(client, queue)[0] == [b"a", b"b", b"c"]
    for do in ("dead_letters", "redrive"):
        fields = {"limit": 5} if do == "dead_letters" else {"dry_run": True}
        with pytest.raises(InvalidArgument, match="reason 'boredom'; choose from delivery_"):
            client.try_control(**asked | {"do": do}, reason="boredom", **fields)


def test_every_page_says_where_the_next_begins(client, monkeypatch):
    """Cut by the number asked for, by their bytes, and by how many are looked at for a reason."""
    queue = client.create("many", partitions=2, delivery_limit=1)
    for partition in (0, 1):
        sentence(client, queue, [b"%d" % number * 9 for number in range(9)], partition=partition)
        sentence(client, queue, [b"rejected"], partition=partition, reject=True)

    def all_pages(**asked):
        """The letters, and how many were on each page."""
        found, lengths, places = [], [], [(None, None)]
        while places:
            partition, after = places.pop(0)
            place = {} if partition is None else {"partition": partition, "after_offset": after}
            bodies, more = letters(client, queue, **asked, **place)
            found += bodies
            lengths.append(len(bodies))
            places = more + places
        return found, lengths

    whole = [b"%d" % number * 9 for number in range(9)] + [b"rejected"]
    assert all_pages() == (whole * 2, [20])
    for limit in (3, 10):
        found, lengths = all_pages(limit=limit)
        assert found == whole * 2
        assert max(lengths) == limit
    monkeypatch.setattr(group_operations, "_SCANNED_MAX", 4)
    assert all_pages(reason="rejected")[0] == [b"rejected"] * 2
    monkeypatch.setattr(group_operations, "DEAD_PAGE_BYTES", 20)
    found, lengths = all_pages()
    assert found == whole * 2
    assert max(lengths) <= 3
