"""Maps the attribute `FilterPolicy`, with which an SQS client creates a filtered subscription, to a raftq filter.

Of SNS's filter policies, only lists of exact strings are supported.
"""

import json
from collections.abc import Mapping
from typing import Final

from raftq.base.filters import MAX_FILTER_VALUES, Exact, Filter, copy_filter, encode_filter
from raftq.base.filters.text import filter_as_json, parse_filter_json
from raftq.errors import InvalidArgument
from raftq.gateway.sqs.errors import SqsError, bad_attribute

POLICY: Final = "FilterPolicy"
SCOPE: Final = "FilterPolicyScope"
NAMES: Final = frozenset((POLICY, SCOPE))
_ATTRIBUTES_SCOPE: Final = "MessageAttributes"
_WILDCARDS: Final = frozenset("*#")


def parse(attributes: Mapping[str, str]) -> Filter | None:
    """The filter that a request asks for. As in SNS, an empty policy is none. Raises: SqsError."""
    scope = attributes.get(SCOPE) or _ATTRIBUTES_SCOPE
    if scope != _ATTRIBUTES_SCOPE:
        raise bad_attribute(SCOPE, f"{scope!r:.80} is not supported, only {_ATTRIBUTES_SCOPE}.")
    try:
        policy = parse_filter_json(attributes.get(POLICY) or "{}")
        wanted = {name: _strings(name, values) for name, values in policy.items()}
        _check_count(sum(map(len, wanted.values())))
        encode_filter(wanted or None)  # It checks the other limits.
    except InvalidArgument as error:
        raise bad_attribute(POLICY, f"{error}.") from None
    return wanted or None


def _check_count(count: int) -> None:
    if count > MAX_FILTER_VALUES:
        raise bad_attribute(
            POLICY,
            f"A policy has at most {MAX_FILTER_VALUES} values in raftq, not {count}; SNS allows 150. "
            "Split the values over several subscriptions, or filter on an attribute that groups them.",
        )


def looks_like_pattern(wanted: Filter) -> bool:
    """Whether a policy's string has `*` or `#`, which its author may take for a wildcard."""
    strings = (str(value) for values in copy_filter(wanted).values() for value in values)
    return any(_WILDCARDS.intersection(each) for each in strings)


def _strings(name: str, values: object) -> list[Exact]:
    if name == "$or":
        raise _unsupported("The operator '$or'")
    if isinstance(values, dict):
        raise _unsupported(f"The nested key or operator {next(iter(values), '')!r:.80}")
    strings = []
    for value in values if isinstance(values, list) else [values]:
        if isinstance(value, dict) and value:
            raise _unsupported(f"The operator {next(iter(value))!r:.80}")
        if type(value) in (int, float):
            raise _unsupported(f"The numeric value of {name!r:.80}")
        if not isinstance(value, str):
            raise _unsupported(f"A value of {name!r:.80} that is no string")
        strings.append(Exact(value))
    return strings


def _unsupported(what: str) -> SqsError:
    return bad_attribute(POLICY, f'{what} is not supported. List exact strings, as in {{"region": ["eu", "us"]}}.')


def describe(wanted: Filter | None) -> dict[str, str]:
    """The attributes of a subscription with this filter."""
    if wanted is None:
        return {}
    canonical = filter_as_json(wanted)
    policy = {name: list(map(_policy_value, values)) for name, values in canonical.items()}
    return {POLICY: json.dumps(policy), SCOPE: _ATTRIBUTES_SCOPE}


def _policy_value(value: object) -> object:
    """Return a filter value as a policy shows it. A native pattern becomes an operator, to differ from a string."""
    if isinstance(value, dict):
        return value.get("exact", value)
    if isinstance(value, str) and not _WILDCARDS.isdisjoint(value.split(".")):
        return {"raftq-pattern": value}
    return value


def refuse_in(attributes: Mapping[str, str]) -> None:
    """Refuse a filter policy in a request that creates no subscription. Raises: SqsError."""
    if given := NAMES & attributes.keys():
        raise SqsError(
            "InvalidAttributeName",
            f"{min(given)} can only be given to CreateQueue for a subscription, such as "
            "orders~billing. To change a filter, run `raftq queue update-subscription`.",
        )
