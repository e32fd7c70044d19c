"""`Jobs.check` for waiting calls that do not describe their classes."""

import json
from enum import Enum
from typing import NamedTuple

import jobs_world as world
import pytest

cluster, client, prefix = world.cluster, world.client, world.prefix
create, jobs = world.create, world.jobs


class Tier(Enum):
    GOLD = 1


class Color(Enum):
    RED = "red"


class Point(NamedTuple):
    x: int
    y: int


@pytest.mark.parametrize(
    ("name", "data", "marker", "unchecked_class"),
    [
        ("tiers", [1], "typed_arguments", "Tier"),
        ("point", [1, 2], "hinted_arguments", "Point"),
        ("color", "red", "typed_arguments", None),
    ],
)
def test_only_numbers_and_positions_are_unchecked(jobs, client, prefix, name, data, marker, unchecked_class):
    @jobs.task(name="draw")
    def draw(tiers: list[Tier] | None = None, point: Point | None = None, color: Color | None = None): ...

    draw.enqueue([Tier.GOLD], Point(1, 2))
    call = {"task": "draw", "kwargs": {name: data}, marker: [name]}
    client.send(f"{prefix}default", json.dumps(call).encode())
    findings = jobs.check().findings
    assert [each.kind for each in findings] == (["unchecked"] if unchecked_class else [])
    for each in findings:
        assert "has 1 job of draw" in each.text
        assert f"has not described {unchecked_class}" in each.text
