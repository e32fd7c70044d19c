"""Decides which expiry of a user's tokens an operator is warned of, in metrics and in `raftq cluster check`."""

from collections.abc import Collection, Iterable, Iterator
from typing import Final

from raftq.base.limits import SECOND
from raftq.base.security.records import TokenRow
from raftq.base.security.scram import is_session_token

TOKEN_WARNING_SECONDS: Final = 14 * 86_400
"""A token is a risk for this long before it expires. The alert RaftqTokenExpiring has the same threshold."""

EXPIRED_TOKEN_SECONDS: Final = 7 * 86_400
"""A token that expired this long ago is taken to be out of use."""


def earliest_expiry(expiries: Collection[float | None], now: float) -> float | None:
    """Return when the first of one user's tokens expires, or None if no expiry matters.

    Times are in seconds since 1970, and None is never. A valid token counts even beside a newer one,
    because a program may still use it. An expired one counts only while the user has no valid token.
    """
    dated = [each for each in expiries if each is not None]
    coming = [each for each in dated if each > now]
    if coming or None in expiries:
        return min(coming, default=None)
    return max((each for each in dated if now - each < EXPIRED_TOKEN_SECONDS), default=None)


def expiring_tokens(tokens: Iterable[TokenRow], now_us: int) -> Iterator[TokenRow]:
    """Yield the tokens that will expire, and those whose expiry has just locked a user out."""
    by_user: dict[str, list[TokenRow]] = {}
    for token in tokens:
        if not is_session_token(token.id):  # A dashboard login is meant to expire soon.
            by_user.setdefault(token.user, []).append(token)
    for rows in by_user.values():
        expiries = [row.expires_at / SECOND or None for row in rows]
        if (earliest := earliest_expiry(expiries, now_us / SECOND)) is not None:
            yield from (row for row in rows if row.expires_at / SECOND >= earliest)


def deletable_until(tokens: Iterable[TokenRow], now_us: int) -> int:
    """Return the time up to which expired tokens can be deleted without ending a warning.

    Otherwise any new token, even that of a dashboard login, would hide that another user is locked out.
    """
    before_expiries = [token.expires_at - 1 for token in expiring_tokens(tokens, now_us)]
    return min([now_us, *before_expiries])


def superseded_tokens(tokens: Iterable[TokenRow], new: TokenRow, now_us: int) -> list[TokenRow]:
    """Return the expired tokens of `new`'s user that no warning needs once `new` exists."""
    own = [token for token in tokens if token.user == new.user]
    warned_of = {token.id for token in expiring_tokens([*own, new], now_us)}
    return [token for token in own if token.is_expired(now_us) and token.id not in warned_of]
