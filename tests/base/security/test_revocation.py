"""A revocation succeeds only if it ends the access that it names."""

from fnmatch import fnmatchcase
from itertools import product

import pytest

from raftq import InvalidArgument
from raftq.base.security.permissions import ADMIN, Grant, User, check_revocable, make_grants, overlaps


def words(letters, longest):
    return ["".join(each) for n in range(1, longest + 1) for each in product(letters, repeat=n)]


def test_patterns_overlap_exactly_if_a_name_matches_both():
    names = words("ab", 6)
    matched = {each: {n for n in names if fnmatchcase(n, each)} for each in words("ab*", 4)}
    for one, other in product(matched, repeat=2):
        assert overlaps(one, other) == bool(matched[one] & matched[other]), (one, other)


@pytest.mark.parametrize(
    ("held", "revoked", "advice"),
    [("orders-*", "*-prod", "*"), ("shop-a*", "shop-*z", "shop-*"), ("*-prod", "a-prod", "*-prod")],
)
def test_the_advice_of_a_refusal_works(held, revoked, advice):
    user = User("bob", (Grant("receive", held), Grant("receive", revoked)))
    with pytest.raises(InvalidArgument) as refusal:
        check_revocable(user, make_grants(["receive"], revoked))
    assert f"Revoke {advice!r}" in str(refusal.value)
    check_revocable(user, make_grants(["receive"], advice))
    check_revocable(user, make_grants(["send"], revoked))


def test_an_administrator_must_lose_admin_first():
    user = User("root", (ADMIN, Grant("send")))
    with pytest.raises(InvalidArgument, match="Revoke admin first"):
        check_revocable(user, make_grants(["send"], "*"))
    check_revocable(user, make_grants(["send", "admin"], "*"))
