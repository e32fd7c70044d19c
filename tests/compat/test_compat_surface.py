"""Public names, parameters, flags, routes and JSON keys of a release are never removed or made mandatory."""

import json
from importlib.util import find_spec

import pytest
from compat_outputs import observe
from compat_processes import FIRST, HERE, RELEASES, run_script
from compat_reference import declared
from compat_surface import parameters, surface

SURFACES = {each: json.loads((HERE / f"surface-{each}.json").read_text()) for each in RELEASES}
LATER = RELEASES[1:]
needs_spark = pytest.mark.skipif(find_spec("pyspark") is None, reason="needs the spark extra")


def breaks(before, after):
    found = [f"{name} is gone" for name in before.keys() - after.keys()]
    for name in before.keys() & after.keys():
        old, new = set(before[name]), set(after[name])
        found += [f"{name} lost {fact}" for fact in old - new if not fact.startswith("requires")]
        found += [f"{name} now {fact}" for fact in new - old if fact.startswith("requires")]
    return sorted(found)


def part(released, kind):
    """The names that start with `kind`; for "", those of no other kind."""
    kinds = ("raftq.spark", "output", "")
    return {k: v for k, v in released.items() if next(filter(k.startswith, kinds)) == kind}


@pytest.mark.parametrize("spark", [False, pytest.param(True, marks=needs_spark)])
def test_the_public_surface_only_grows(spark):
    kind = "raftq.spark" if spark else ""
    assert breaks(part(SURFACES[FIRST], kind), surface(spark=spark)) == []
    now = declared(spark=spark)
    for commit in LATER:
        assert breaks(part(SURFACES[commit], kind), now) == [], commit


def test_json_keys_and_metrics_only_grow(tmp_path):
    now = observe(tmp_path)
    for commit in LATER:
        assert breaks(part(SURFACES[commit], "output"), now) == [], commit


@needs_spark
@pytest.mark.soak
@pytest.mark.parametrize("commit", RELEASES)
def test_the_lists_are_what_the_releases_generate(tree_of, commit):
    script = "compat_surface.py" if commit == FIRST else "compat_reference.py"
    assert json.loads(run_script(tree_of(commit), script)) == SURFACES[commit]


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        (lambda a=0, b=0, c=0: (a, b, c), []),
        (lambda a: a, ["f lost 1:b", "f lost b="]),
        (lambda a, c=0, b=0: (a, b, c), ["f lost 1:b"]),
        (lambda a, b=0, *, c: (a, b, c), ["f now requires c"]),
    ],
)
def test_a_breaking_signature_is_found(changed, expected):
    assert breaks({"f": parameters(lambda a, b=0: (a, b))}, {"f": parameters(changed)}) == expected
