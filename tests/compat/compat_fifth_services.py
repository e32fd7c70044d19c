"""Uses what release 0.5.0 added, in the form of `compat_services.py`."""

from compat_site import DAY, refuses, take

import raftq


def fill_indexed(site, name):
    """Leaves the key `trimmed` with only a version, and `order` with two of its three messages."""
    client = site.east
    client.create_queue(name, retain="log", index_keys=True)
    client.append(name, [b"gone"], keys=b"trimmed", expected_versions={b"trimmed": None})
    client.append(name, [b"placed", b"paid"], keys=b"order", expected_offset=1)
    client.send(name, b"other", key=b"other")
    stale = client.read_key(name, b"order").version
    with client.transaction() as transaction:
        transaction.append(name, [b"packed"], keys=b"order", expected_versions={b"order": stale})
    client.trim(name, before=2)
    versions = {key: client.read_key(name, key.encode()).version for key in ("trimmed", "order")}
    return versions | {"stale": stale}


def check_indexed(site, name, versions):
    client = site.east

    def history(key):
        found = client.read_key(name, key)
        return [each.body for each in found.messages], found.version

    def append(key, version):
        return client.append(name, [b"shipped"], keys=key, expected_versions={key: version})

    assert history(b"order") == ([b"paid", b"packed"], versions["order"])
    assert history(b"trimmed") == ([], versions["trimmed"])
    assert history(b"never") == ([], None)
    assert refuses(raftq.Conflict, lambda: append(b"trimmed", None))
    assert refuses(raftq.Conflict, lambda: append(b"order", versions["stale"]))
    jumps = getattr(client.describe_queue(name).partitions[0], "jumps", ())  # Older clients run this too.
    assert append(b"order", versions["order"])[0].offset == 5 + sum(stop - start for start, stop in jumps)
    assert history(b"order")[0] == [b"paid", b"packed", b"shipped"]
    bodies = [each.body for each in client.reader(name, follow=False)]
    assert bodies == [b"paid", b"other", b"packed", b"shipped"]


def fill_failures(site, name):
    """Leaves a message that has failed once and was requeued once, in a subscription that can expire."""
    client = site.east
    client.create_queue(name, partitions=2)
    client.subscribe(name, "brief", expires_after=DAY)
    client.send(name, b"retried")
    for is_failure in (True, False):
        client.nack(take(client, name, 1, subscription="brief"), count=is_failure, delay=0)


def check_failures(site, name, _):
    [message] = take(site.east, name, 1, subscription="brief")
    assert (message.body, message.delivery_count, message.failures) == (b"retried", 3, 1)
    site.east.ack([message])
    site.east.unsubscribe(name, "brief")
    assert list(site.east.describe_queue(name).subscriptions) == ["default"]


FIFTH_SERVICES = {"indexed": (fill_indexed, check_indexed), "failures": (fill_failures, check_failures)}
