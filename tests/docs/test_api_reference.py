"""Every public function and parameter is documented, and reaches the generated reference."""

import inspect
import re
import runpy
from pathlib import Path
from types import SimpleNamespace
from typing import is_typeddict

import pytest

import raftq
from raftq.client import blocking
from raftq.client.blocking import BlockingClusterAdmin

ROOT = Path(__file__).resolve().parents[2]
api = SimpleNamespace(**runpy.run_path(str(ROOT / "tools" / "api_reference.py")))


def undocumented(subject):
    text = inspect.getdoc(subject)
    if not text:
        return ["the docstring"]
    if getattr(subject, "__module__", "").startswith("raftq.federation"):
        # A federated method documents only what differs from its namesake.
        kind = raftq.Producer if "Producer" in subject.__qualname__ else raftq.AsyncClient
        namesake = getattr(kind, subject.__name__, None)
        text += "\n" + inspect.getdoc(namesake) if namesake else ""
    function = api.called_function(subject)
    names = inspect.signature(function).parameters if function else ()
    if is_typeddict(subject):
        names = subject.__annotations__
    return [name for name in names if name != "self" and not re.search(rf"(?m)^ +\**{name}: \S|`{name}`", text)]


def gaps(entries):
    found = {name: undocumented(subject) for name, subject in entries}
    assert found
    return {name: missing for name, missing in found.items() if missing}


@pytest.mark.parametrize("section", api.sections())
def test_every_public_parameter_is_documented(section):
    if section == "Spark":
        pytest.importorskip("pyspark", reason="needs the spark extra")
    assert gaps(entry for path in api.sections()[section] for entry in api.entries(path)) == {}


@pytest.mark.parametrize("owner", [BlockingClusterAdmin, *(getattr(blocking, name) for name in blocking.__all__)])
def test_blocking_methods_are_documented(owner):
    assert gaps(api.members(owner)) == {}


def test_both_clients_take_the_same_arguments():
    assert inspect.signature(raftq.Client) == inspect.signature(raftq.AsyncClient)


def test_a_missing_parameter_is_found():
    def send(queue, body, delay):
        """Send `body` after a delay.

        Args:
            queue: The name of the queue.
        """

    assert undocumented(send) == ["delay"]


def test_the_page_has_signatures_and_parameters():
    page = (ROOT / "docs" / "reference" / "api.md").read_text("utf-8")
    assert "async delete_queue(name: str, *, force: bool = False) -> None" in page
    assert "- `wait`: Seconds to wait for the first message." in page
    assert "settle_ack" not in page


def test_a_one_line_raises_section_is_a_paragraph_of_its_own():
    page = (Path(__file__).resolve().parents[2] / "docs/reference/api.md").read_text()
    assert "\n\n**Raises:** QueueNotFound.\n" in page
    assert "Raises: " not in page
