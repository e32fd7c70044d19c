"""Uses what release 0.3.0 added, in the form of `compat_services.py`."""

from compat_site import DAY, PASSWORD, command, drain, numbered, refuses, settle, take

import raftq


def lease(client, queue, count):
    """Leases outlive a restart and the client, so these messages stay in flight."""
    leases = []
    while len(leases) < count:
        wanted = count - len(leases)
        more = client.lease(queue, max_messages=wanted, wait=30, visibility_timeout=DAY)
        assert more, f"{queue} has {len(leases)} of {count} messages"
        leases += more
    return [each.handle for each in leases]


def fill_fair(site, name):
    """Leaves the key `busy` at its limit, with a backlog in front of two other keys."""
    site.east.create_queue(name, fair=True, max_in_flight_per_key=2)
    site.east.send_many(name, numbered(range(20)), keys=b"busy")
    handles = lease(site.east, name, 2)
    site.east.send_many(name, [b"a1", b"a2", b"b1"], keys=[b"a", b"a", b"b"])
    return handles


def check_fair(site, name, handles):
    keys = [(each.key, each.ready, each.in_flight) for each in site.east.largest_keys(name)]
    assert keys == [(b"busy", 18, 2), (b"a", 2, 0), (b"b", 1, 0)]
    assert sorted(settle(site.east, name, 2)) == [b"a1", b"b1"]
    assert drain(site.east, name, 1) == [b"a2"]
    assert site.east.ack_leases(name, handles) == ["ok", "ok"]
    site.east.update_queue(name, max_in_flight_per_key=None)
    assert drain(site.east, name, 18) == numbered(range(2, 20))


LIMITS = {
    "flight": {"max_in_flight": 2},
    "rate": {"delivery_rate": "1/1h", "delivery_burst": 2},
    "key-rate": {"delivery_rate_per_key": "1/1h", "delivery_burst_per_key": 2},
}


def fill_limits(site, name):
    """Uses up each kind of limit with two of five messages."""
    for kind, options in LIMITS.items():
        site.east.create_queue(f"{name}-{kind}", **options)
        site.east.send_many(f"{name}-{kind}", numbered(range(5)), keys=b"k")
        lease(site.east, f"{name}-{kind}", 2)


def check_limits(site, name, _):
    for kind, options in LIMITS.items():
        queue = f"{name}-{kind}"
        assert site.east.receive(queue) == [], queue
        site.east.update_queue(queue, **dict.fromkeys(options))
        assert drain(site.east, queue, 3) == numbered(range(2, 5))


def fill_paused(site, name):
    site.east.create_queue(name, partitions=2)
    site.east.pause_queue(name)
    site.east.send_many(name, numbered(range(4)), keys=numbered(range(4)))


def check_paused(site, name, _):
    assert site.east.receive(name) == []
    assert site.east.why(name)[0].code == "paused"
    site.east.resume_queue(name)
    assert sorted(drain(site.east, name, 4)) == numbered(range(4))


def fill_states(client, name):
    """Leaves 0 acknowledged, 1 dead, 2 leased, 3 and 4 ready, and 5 delayed. Returns the handle of 2."""
    client.create_queue(name, delivery_limit=1, dedup_window=DAY)
    client.send_many(name, numbered(range(5)), dedup_id=list("abcde"))
    client.send(name, b"5", delay=DAY)
    settle(client, name, 1)
    client.nack(take(client, name, 1), reason="broken")
    return lease(client, name, 1)


def check_states(client, name, ready):
    """Checks a queue of `fill_states`, or a copy of it, in which these numbers are ready."""
    client.send(name, b"repeated", dedup_id="a")
    assert sorted(drain(client, name, len(ready))) == numbered(ready)
    assert [(each.body, each.error) for each in client.dead_letters(name)] == [(b"1", "broken")]
    assert client.describe_queue(name).delayed == 1


def _group_of(client, name):
    return client.describe_queue(name).partitions[0].group


def fill_moved(site, name):
    handles = fill_states(site.east, name)
    home = _group_of(site.east, name)
    site.east.cluster.move_partition(name, 0, 3 - home)
    return {"handles": handles, "home": home}


def check_moved(site, name, kept):
    assert _group_of(site.east, name) == 3 - kept["home"]
    assert site.east.ack_leases(name, kept["handles"]) == ["ok"]
    assert settle(site.east, name, 1) == [b"3"]
    site.east.cluster.move_partition(name, 0, kept["home"])
    check_states(site.east, name, [4])


def fill_backup(site, name):
    """Makes a backup, and then deletes the queue."""
    fill_states(site.east, name)
    made = command(site.east_url, "backup", "create", site.root / "backup-east")[-1]
    site.east.delete_queue(name, force=True)
    return made["backup"]


def check_backup(site, name, backup):
    chosen = (site.root / "backup-east", "--backup", backup)
    command(site.east_url, "backup", "verify", *chosen)
    command(site.east_url, "backup", "restore", *chosen, "--queue", name)
    check_states(site.east, name, [2, 3, 4])


def fill_standby(site, name):
    """Leaves two standbys that are behind their primaries, and one that is promoted."""
    for kind in ("continued", "behind", "promoted"):
        fill_states(site.east, f"{name}-{kind}")
    site.mirror(f"{name}-*", "--standby", "--once")
    site.west.cluster.promote(f"{name}-promoted")
    for kind in ("continued", "behind"):
        settle(site.east, f"{name}-{kind}", 1)
        site.east.send(f"{name}-{kind}", b"6")


def check_standby(site, name, _):
    assert refuses(raftq.QueueInStandby, lambda: site.west.send(f"{name}-behind", b"early"))
    site.mirror(f"{name}-continued", "--standby", "--once")
    site.west.cluster.promote([f"{name}-continued", f"{name}-behind"])
    check_states(site.west, f"{name}-continued", [2, 4, 6])
    check_states(site.west, f"{name}-behind", [2, 3, 4])
    check_states(site.west, f"{name}-promoted", [2, 3, 4])


def _user(site, name):
    return raftq.Client(site.west_url, timeout=60, user=name, password=PASSWORD)


def fill_tenant(site, name):
    site.west.create_user(name, PASSWORD)
    site.west.grant(name, ["manage"], f"{name}*")
    site.west.set_quota(name, queues=1)
    with _user(site, name) as client:
        client.create_queue(name)


def check_tenant(site, name, _):
    assert [each.creator for each in site.west.list_queues() if each.name == name] == [name]
    with _user(site, name) as client:
        assert refuses(raftq.Throttled, lambda: client.create_queue(f"{name}-second"))


THIRD_SERVICES = {
    "fair": (fill_fair, check_fair),
    "limits": (fill_limits, check_limits),
    "paused": (fill_paused, check_paused),
    "moved": (fill_moved, check_moved),
    "backup": (fill_backup, check_backup),
    "standby": (fill_standby, check_standby),
    "tenant": (fill_tenant, check_tenant),
}
