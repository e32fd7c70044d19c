"""The dashboard's page of one subscription."""

import re
from contextlib import closing

import pytest
from dashboard_support import Visitor
from gateway_support import Site

import raftq


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with closing(Site(tmp_path_factory.mktemp("data"))) as site:
        site.visitor = Visitor(site.gateway())
        with raftq.Client(site.url) as site.client:
            yield site


def test_the_dead_letters_of_one_subscription_link_to_those_of_the_others(site):
    site.client.create_queue("shipped")
    site.client.subscribe("shipped", "ship")
    site.client.send("shipped", b"x")
    site.client.nack(site.client.receive("shipped", subscription="ship", wait=5), reject=True)
    assert "The subscription ship has 1 dead letter" in site.visitor.read("/ui/queues/shipped/dead")
    assert "The subscription ship has" not in site.visitor.read("/ui/queues/shipped/dead?subscription=ship")


def test_a_queue_links_to_the_page_of_each_subscription(site):
    site.client.create_queue("linked")
    site.client.subscribe("linked", "billing")
    site.client.send_many("linked", [b"x"] * 3)
    path = "/ui/queues/linked/subscription?subscription=billing"
    assert f'href="{path}"' in site.visitor.get("/ui/queues/linked").text
    assert "Ready 3 In flight 0" in site.visitor.read(path)
    assert re.search(r"The oldest message, \d+/0, is .* Lag [\d.]+ m?s 3 messages", site.visitor.read(path))
    assert "Pause deliveries" not in site.visitor.read(path)
    assert site.visitor.get(path + "s").status == 400
