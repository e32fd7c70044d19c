"""The last release matches parts of these errors, so those parts keep their words."""

import ast

import pytest
from compat_processes import CURRENT

from raftq.base import last_release
from raftq.base.placement.federation_layout import Destination
from raftq.base.wire.operations import check_request
from raftq.broker.metadata import MetadataMachine
from raftq.broker.metadata.partition_moves import moved_error
from raftq.broker.metadata.table_rows import QueueDeparture
from raftq.broker.queue.config import QueueConfig
from raftq.broker.queue.state.transit import GONE, TransitRecord
from raftq.broker.server.metadata_view import MetadataView
from raftq.errors import InvalidArgument, ProtocolError, QueueNotFound


def texts_with(reason):
    """The literal parts of each error that the source makes with this reason, unless no node can forward it."""
    keyword = f'reason="{reason}"'
    paths = [path for path in (CURRENT / "raftq").rglob("*.py") if not path.is_relative_to(CURRENT / "raftq/client")]
    for source in (path.read_text() for path in paths):
        for call in ast.walk(ast.parse(source)) if keyword in source else ():
            if isinstance(call, ast.Call) and f"reason={reason!r}" in map(ast.unparse, call.keywords) and call.args:
                parts = [each.value for each in ast.walk(call.args[0]) if isinstance(each, ast.Constant)]
                if parts:
                    yield "".join(map(str, parts))


@pytest.mark.parametrize(("words", "reason"), [each[1:] for each in last_release._SENTENCES])
def test_every_error_with_a_reason_has_the_words_that_stand_for_it(words, reason):
    texts = list(texts_with(reason))
    assert texts
    assert [text for text in texts if not words.search(text)] == []


def test_an_unknown_operation():
    with pytest.raises(ProtocolError, match=r"^no operation is called"):
        check_request({"do": "newer"})


def test_an_unknown_field():
    with pytest.raises(InvalidArgument, match="has no field 'newer'"):
        check_request({"do": "purge_queue", "name": "jobs", "newer": 1})


@pytest.mark.parametrize("parse", [QueueConfig.from_map, QueueConfig.from_user])
def test_an_unknown_queue_option(parse):
    with pytest.raises(InvalidArgument, match=r"^a queue has no option 'newer'"):
        parse({"newer": 1})


def test_a_queue_that_is_in_another_cluster():
    west = Destination("west", "1" * 32, "raftq://west.invalid:7400")
    machine, view = MetadataMachine(bytes(16), [("n1", 1)]), MetadataView()
    machine.departures[7] = QueueDeparture(7, "jobs", west, has_left=True)
    view.attach(machine)
    transit = TransitRecord(7, 0, move=1, phase=GONE, arrival=0)
    transit.destination = str(west)
    for error in moved_error(machine.departures[7]), view.closed_error(7), transit.error():
        assert isinstance(error, QueueNotFound)
        assert " has moved to " in str(error)
