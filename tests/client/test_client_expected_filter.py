"""A message that has matched a consumer's filter does not let a similar one through."""

from types import SimpleNamespace

import pytest

from raftq.client.consuming.expected_filter import ExpectedFilter
from raftq.filters import encode_filter


@pytest.mark.parametrize("other", [{"n": True}, {"n": "1"}, {"n": 2}, {"m": 1}, {}], ids=str)
def test_a_similar_message_is_refused_after_a_match(other):
    source = SimpleNamespace(target=SimpleNamespace(queue="q", subscription="s"))
    wanted, unwanted = (SimpleNamespace(source=source, headers=each) for each in ({"n": 1}, other))
    expected = ExpectedFilter(encode_filter({"n": 1}))
    assert expected.refusal([wanted, wanted]) is None
    assert "without this consumer's filter" in str(expected.refusal([wanted, unwanted]))
