"""A message that has matched a consumer's filter does not let a similar one through."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from raftq.base.filters import encode_filter
from raftq.client.consuming.subscription_cache import ExpectedFilter
from raftq.errors import InvalidArgument


@pytest.mark.parametrize("other", [{"n": True}, {"n": "1"}, {"n": 2}, {"m": 1}, {}], ids=str)
def test_a_similar_message_is_refused_after_a_match(other):
    source = SimpleNamespace(target=SimpleNamespace(queue="q", subscription="s"))
    wanted, unwanted = (SimpleNamespace(source=source, partition=0, headers=each) for each in ({"n": 1}, other))
    expected = ExpectedFilter(encode_filter({"n": 1}), AsyncMock(return_value=None))
    asyncio.run(expected.check([wanted, wanted], 1))
    with pytest.raises(InvalidArgument, match="without this consumer's filter"):
        asyncio.run(expected.check([wanted, unwanted], 1))
