"""A copy has the retries of its original, as far as its cluster's feature level can store them."""

import pytest
from support.default_retries import RETRY_CONFIG
from support.standby_world import SHORT_LOGS, Site, Sites, sync

LEVELS = pytest.mark.parametrize(
    ("level", "expected"), [(10, RETRY_CONFIG), (9, {"backoff_us": 500_000, "delivery_limit": 70})]
)


def copied_configs(level, copy):
    async def scenario(east, west):
        await east.create_queue("new")
        await east.create_queue("old", delivery_limit=5, backoff=None)
        await east.send("new", b"order")
        await copy(east, west)
        assert [each.body for each in await west.receive("new", wait=5)] == [b"order"]
        return [(await west.get_queue(name)).config for name in ("new", "old")]

    with Sites() as sites:
        sites.east.config = {"max_feature_level": level}  # The next site takes it.
        sites.west = Site(sites.east, ["v1"], seed=level, groups=1, tuning=SHORT_LOGS)
        return sites.run(scenario)


@LEVELS
def test_a_promoted_standby_keeps_the_retries(level, expected):
    async def copy(east, west):
        for _ in range(2):
            assert (await sync(east, west)).problems == {}
        for name in "new", "old":
            await west.cluster.promote(name)

    assert copied_configs(level, copy) == [expected, {}]
