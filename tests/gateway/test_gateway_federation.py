"""The SQS gateway in front of a federation."""

from contextlib import closing

from gateway_support import Site, attributes_of, create, delete, failures, receive, send

import raftq


def test_sqs_clients_use_all_parts_of_a_federated_queue(tmp_path):
    with (
        closing(Site(tmp_path / "b")) as b,
        closing(Site(tmp_path / "a")) as a,
        raftq.FederatedClient(a.url) as client,
    ):
        client.add_cluster("a", a.url)
        client.add_cluster("b", b.url)
        client.create_queue("split", clusters=["a", "b"])
        sqs, other = (a.sqs(a.gateway(federation=True)) for _ in range(2))
        url = sqs.get_queue_url(QueueName="split")["QueueUrl"]
        ids = {each["MessageId"] for each in send(sqs, url, *"0123456789")["Successful"]}
        assert attributes_of(sqs, url)["ApproximateNumberOfMessages"] == "10"
        assert [each.next_offset for each in client.describe_queue("split").partitions] == [5, 5]
        messages = receive(sqs, url)
        assert sorted(each["MessageId"] for each in messages) == sorted(ids)
        assert failures(delete(other, url, messages)) == {}
        assert client.describe_queue("split").depth == 0
        sqs.purge_queue(QueueUrl=url)
        sqs.delete_queue(QueueUrl=url)

        urls = [create(sqs, name) for name in ("x.fifo", "y.fifo")]
        assert sqs.list_queues()["QueueUrls"] == urls
        assert len({each.clusters for each in client.list_queues()}) == 2
        send(sqs, urls[0], "1", "2", MessageGroupId="g", MessageDeduplicationId="same")
        assert [each["Body"] for each in receive(sqs, urls[0])] == ["1"]


def test_a_gateway_starts_from_a_shard_while_the_home_cluster_is_down(tmp_path):
    with closing(Site(tmp_path / "b")) as b, closing(Site(tmp_path / "a")) as a:
        with closing(Site(tmp_path / "home")) as home, raftq.FederatedClient(home.url) as client:
            for name, site in (("a", a), ("b", b)):
                client.add_cluster(name, site.url)
                client.add_shard(name)
        sqs = a.sqs(a.gateway(federation=True))
        urls = [create(sqs, f"q{number}") for number in range(6)]
        assert sqs.list_queues()["QueueUrls"] == urls
        for url in urls:
            send(sqs, url, url)
            assert [each["Body"] for each in receive(sqs, url)] == [url]
