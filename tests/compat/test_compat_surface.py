"""Goal: what the last release's manual offers stays, and stays optional, unless the changelog names the break."""

import json
import re
from importlib.util import find_spec
from pkgutil import resolve_name

import pytest
from compat_outputs import observe
from compat_processes import CURRENT, HERE, LAST
from compat_reference import declared
from compat_surface import parameters

SURFACE = json.loads((HERE / f"surface-{LAST}.json").read_text())
UNRELEASED = (CURRENT / "CHANGELOG.md").read_text().partition("\n## ")[2]
needs_spark = pytest.mark.skipif(find_spec("pyspark") is None, reason="needs the spark extra")


def words(text):
    return re.findall(r"[A-Za-z_][\w-]*", text)


def is_named(changelog, *subjects):
    """Whether one line has, in its code spans, the last word of each subject."""
    wanted = {word for subject in subjects for word in words(subject)[-1:]}
    spans = (" ".join(re.findall(r"`([^`]+)`", line)) for line in changelog.splitlines())
    return any(wanted <= set(words(each)) for each in spans)


def breaks(before, after, changelog=UNRELEASED):
    """The breaks that the changelog does not name."""
    found = [f"{name} is gone" for name in before.keys() - after.keys() if not is_named(changelog, name)]
    for name in before.keys() & after.keys():
        old, new = set(before[name]), set(after[name])
        changes = [("lost", fact) for fact in old - new if not fact.startswith("requires")]
        changes += [("now", fact) for fact in new - old if fact.startswith("requires")]
        found += [f"{name} {verb} {fact}" for verb, fact in changes if not is_named(changelog, name, fact)]
    return sorted(found)


def released(kind):
    """The names that start with `kind`; for "", those of no other kind."""
    kinds = ("raftq.spark", "output", "")
    return {name: facts for name, facts in SURFACE.items() if next(filter(name.startswith, kinds)) == kind}


@pytest.mark.parametrize("spark", [False, pytest.param(True, marks=needs_spark)])
def test_names_parameters_flags_and_routes_stay(spark):
    assert breaks(released("raftq.spark" if spark else ""), declared(spark=spark)) == []


def test_json_keys_and_metrics_stay(tmp_path):
    assert breaks(released("output"), observe(tmp_path)) == []


@pytest.mark.parametrize("spark", [False, pytest.param(True, marks=needs_spark)])
@pytest.mark.end_to_end
def test_the_offered_paths_import(spark):
    for library in () if spark else ("django", "eventsourcing", "kombu"):
        pytest.importorskip(library, reason="raftq.contrib needs it")
    _comment, *paths = (HERE / "offered_paths.txt").read_text().splitlines()
    for path in paths:
        if path.startswith("raftq.spark") == spark and f"`{path}`" not in UNRELEASED:
            assert resolve_name(path) is not None


def test_the_offered_reader_has_every_public_name():
    offered, real = map(resolve_name, ("raftq.storage.reader", "raftq.log.storage.offline_reader"))
    own = {name for name, value in vars(real).items() if getattr(value, "__module__", None) == real.__name__}
    assert {name for name in own if not name.startswith("_")} <= set(offered.__all__)


@pytest.mark.parametrize(
    ("changelog", "expected"),
    [
        ("- `raftq cluster check` has lost `--wait`.\n- `raftq.gone` is gone.", []),
        (
            "- `raftq cluster check` is faster.\n- `--wait` and `raftq.gone` are gone.",
            ["raftq cluster check lost --wait"],
        ),
        ("- `raftq cluster check --wait` is gone.", ["raftq.gone is gone"]),
    ],
)
def test_a_break_is_allowed_where_one_line_of_the_changelog_names_it(changelog, expected):
    before = {"raftq cluster check": ["--wait"], "raftq.gone": []}
    assert breaks(before, {"raftq cluster check": []}, changelog) == expected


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
    assert breaks({"f": parameters(lambda a, b=0: (a, b))}, {"f": parameters(changed)}, "") == expected
