"""Reads the metrics of simulated nodes."""

from collections import Counter
from unittest.mock import Mock

from prometheus_client.parser import text_string_to_metric_families

from raftq.base.observability.admin_port import AdminPort
from raftq.embedded.admin_port import SecurityCollector, metrics_page


class Scraper:
    def __init__(self, world):
        self.world = world
        certificate = Mock(expiry_timestamp=lambda: 0, is_stale=lambda: False)
        tls = Mock(identities=[certificate], failures=Counter())
        self.pages = {
            name: metrics_page(node, SecurityCollector(node, AdminPort({}), tls)) for name, node in world.nodes.items()
        }

    async def scrape(self):
        self.texts = [(await self.pages[name]()).body.decode() for name in self.world.nodes]
        families = [each for text in self.texts for each in text_string_to_metric_families(text)]
        self.samples = [sample for family in families for sample in family.samples]

    def values(self, name, **labels):
        found = [
            each.value
            for each in self.samples
            if each.name == f"raftq_{name}" and labels.items() <= each.labels.items()
        ]
        assert found, name
        return found

    def total(self, name, **labels):
        return sum(self.values(name, **labels))
