"""A worker warns if its filter drops its own ticks."""

import raftq


def test_it_warns_once_of_just_the_ticks_that_it_cannot_get(raftq_cluster, raftq_client, caplog):
    for name in "events", "other":
        raftq_client.create_queue(name, dedup_window="1d")
    schedules = [
        raftq.Schedule("dropped", queue="events", every="1m"),
        raftq.Schedule("matching", queue="events", every="1m", headers={"type": "order.tick"}),
        raftq.Schedule("elsewhere", queue="other", every="1m"),
    ]

    def warned(**options):
        caplog.clear()
        options |= {"url": raftq_cluster.url, "schedules": schedules, "burst": True}
        raftq.Worker(lambda _: None, "events", **options).run()
        return [each.args[0] for each in caplog.records if "will not get them" in each.getMessage()]

    assert warned(subscription="billing", filter={"type": "order.*"}) == ["dropped"]
    assert warned(subscription="billing") == ["dropped"]
    assert warned(subscription="named", filter={"raftq-schedule": "dropped"}) == ["matching"]
    assert warned() == []
    raftq_client.update_subscription("events", "billing", filter={"raftq-schedule": "dropped"})
    assert warned(subscription="billing", filter={"type": "order.*"}) == ["matching"]
