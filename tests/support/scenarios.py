"""Tells the slow scenarios among the soak tests from the further seeds.

A scenario tries something that CI never does: a whole test, or a named value of a parameter, such as
a fault, a pool or a release. The other soak tests repeat those with other numbers or combinations.
"""

from collections import defaultdict


def among(items):
    """Return the soak tests that it takes to run each test, and each of its named values, once."""
    cases_by_test = defaultdict(list)
    for item in items:
        cases_by_test[item.nodeid.partition("[")[0]].append(item)
    return {scenario for cases in cases_by_test.values() for scenario in _of_one_test(cases)}


def _of_one_test(cases):
    subjects = {case: _subjects(case) for case in cases}
    untried = set().union(*subjects.values())
    for case in cases:
        if not case.get_closest_marker("soak"):
            untried -= subjects[case]
    while untried:
        scenario = max(cases, key=lambda case: len(subjects[case] & untried))
        untried -= subjects[scenario]
        yield scenario


def _subjects(case):
    """Return what a case tries: its test, and the named values of its parameters."""
    subjects = {case.originalname}
    if hasattr(case, "callspec"):
        for parameter, value in case.callspec.params.items():
            subjects.update((parameter, name) for name in _names(value))
    return subjects


def _names(value):
    """Look only one level into a collection, because tests of bad input have circular ones."""
    parts = value if isinstance(value, list | tuple) else [value]
    named_parts = [part for part in parts if type(part) not in (int, float, range)]
    return [part if isinstance(part, str) else id(part) for part in named_parts]
