"""Lets the first settlement of a delivery win.

A consumer's acks wait in a buffer, and other settlements leave at once. So the order in which a group gets them
is not that of the calls, and the client decides: a settlement *claims* its messages before anything is sent.

Rules:

1. A settlement of another kind than the claim's is refused. A nack could otherwise overtake an ack, and an
   acknowledged message would come back.
2. One of the same kind goes to the group, which reports the later one as stale.
3. A settlement that fails withdraws its claims, or the message could never be settled in another way.
4. A transaction claims its acks when it commits. Until then it may be aborted, and has settled nothing.
5. Any thread may claim. `dict.setdefault` is atomic, so only one is first.
"""

from collections.abc import Iterable, Sequence
from itertools import repeat
from types import TracebackType
from typing import Final, Self

from raftq.base.outcomes import combined
from raftq.base.text.plurals import counted
from raftq.client.consuming.confirmations import receipts_in
from raftq.client.losses import Claim, SettlementKind
from raftq.client.message import BaseMessage, BatchSource, DeliveryReceipt
from raftq.errors import RaftqError, StaleReceipt, TransactionAborted

_BUFFERED_ACK: Final = Claim("acknowledged")


def nack_kind(*, count: bool, reject: bool) -> SettlementKind:
    if reject:
        return "rejected"
    return "nacked" if count else "requeued"


def claim_ack(message: BaseMessage) -> bool:
    """Claim a message for a buffered ack. Returns False if it is settled in another way."""
    state = message.source.state
    return state is None or state.claims.setdefault(message.offset, _BUFFERED_ACK).kind == "acknowledged"


def is_claimed(message: BaseMessage) -> bool:
    state = message.source.state
    return state is not None and message.offset in state.claims


def withdraw_claims(messages: Iterable[BaseMessage]) -> None:
    for message in messages:
        message.source.withdraw_claim(message.offset)


class ClaimBlock:
    """A block that settles ranges, except for the messages that are settled in another way.

    Leaving it raises StaleReceipt for those. If it `is_atomic`, entering raises TransactionAborted instead.
    """

    def __init__(
        self, ranges: Sequence[tuple[BatchSource, int, int]], kind: SettlementKind, *, is_atomic: bool = False
    ) -> None:
        self._ranges = ranges
        self._claim = Claim(kind)
        self._is_atomic = is_atomic
        self.refused: dict[DeliveryReceipt, SettlementKind] = {}
        """How each refused message was settled."""

    def __enter__(self) -> Self:
        own = self._claim
        for source, start, stop in self._ranges:
            if source.state is None:
                continue
            offsets = range(start, stop)
            firsts = list(map(source.state.claims.setdefault, offsets, repeat(own)))
            if firsts.count(own) < len(firsts):
                pairs = zip(offsets, firsts, strict=True)
                self.refused |= {source.receipt(at): first.kind for at, first in pairs if first.kind != own.kind}
        if self.refused and self._is_atomic:
            self._withdraw(None)
            problem = f"{self._refusal()}. Nothing of the transaction was applied"
            raise TransactionAborted(problem, failed=tuple(self.refused), reason="already_settled")
        return self

    def granted(self, messages: Sequence[BaseMessage]) -> Sequence[BaseMessage]:
        """Return those of the messages that the block may settle."""
        return [each for each in messages if each.receipt not in self.refused] if self.refused else messages

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            failed = set(receipts_in(error))
            self._withdraw(failed if failed and not self._is_atomic else None)
        elif self._is_atomic:
            self._claim.kind = "acknowledged"  # An ack after the commit repeats it.
        if not self.refused:
            return
        refusal = self._refusal()
        if error is None:
            raise refusal
        if isinstance(error, RaftqError):
            whole = combined([error, refusal])
            whole.args = (f"{error}. {refusal}",)
            raise whole from None

    def _withdraw(self, failed: set[DeliveryReceipt] | None) -> None:
        """Withdraw this block's own claims of the `failed` messages; None stands for all."""
        for source, start, stop in self._ranges:
            if source.state is None:
                continue
            claims = source.state.claims
            for offset in range(start, stop):
                if claims.get(offset) is self._claim and (failed is None or source.receipt(offset) in failed):
                    claims.pop(offset, None)

    def _refusal(self) -> StaleReceipt:
        first, kind = next(iter(self.refused.items()))
        are_stale = "has a stale receipt" if len(self.refused) == 1 else "have stale receipts"
        return StaleReceipt(
            f"{counted(len(self.refused), 'message')} of {first.queue!r} {are_stale}: "
            f"{first.partition}/{first.offset} is already {kind}, and the first settlement of a delivery stands",
            failed=tuple(self.refused),
            reason="already_settled",
        )
