"""`raftq dead return`: send forwarded dead letters back from a dead-letter queue to their subscription.

In the code, `holder` is the name of the dead-letter queue.
"""

from typing import Annotated

import typer

from raftq.base.call_errors import after_effect
from raftq.base.endings import DEAD_LETTER_REASONS
from raftq.base.text.quantities import counted
from raftq.cli.framework.connect import with_client
from raftq.cli.framework.output import print_json, print_text, print_warning
from raftq.cli.framework.progress_bars import ProgressBar
from raftq.cli.framework.shared_options import (
    DEFAULT_SERVERS,
    DEFAULT_SUBSCRIPTION,
    JsonOption,
    QueueArgument,
    ServerOptions,
    SubscriptionOption,
    choice,
)
from raftq.cli.framework.suggestions import suggested
from raftq.cli.messages.job_text import flow_fields, print_flows
from raftq.client.client import AsyncClient
from raftq.client.results import QueueDescription
from raftq.errors import AccessDenied, InvalidArgument, QueueNotEmpty
from raftq.jobs.calls.flows.advice import FlowAdvice, advise_on_flows
from raftq.jobs.calls.forwarded import SubscriptionReturn, grants_to_return
from raftq.jobs.calls.job_summary import DeadLetterOrigin
from raftq.worker.grants import NeededGrant, require_grants


def return_letters(
    name: QueueArgument,
    subscription: SubscriptionOption = DEFAULT_SUBSCRIPTION,
    holder: Annotated[
        str | None, typer.Option("--from", metavar="QUEUE", help="Take them from this former dead-letter queue.")
    ] = None,
    reason: Annotated[
        str | None, typer.Option("--reason", help="Only this reason.", **choice(DEAD_LETTER_REASONS))
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Count the dead letters and change nothing.")] = False,
    servers: ServerOptions = DEFAULT_SERVERS,
    as_json: JsonOption = False,
) -> None:
    """Return a subscription's dead letters from the queue's dead-letter queue. Those of others stay.

    If one of the subscription's must stay too, such as one that no longer matches its filter, it returns the rest
    and exits with 1. After an interruption, run it again.

    ```
    raftq dead return orders -s billing --dry-run
    raftq dead return orders -s billing --reason delivery_limit
    ```
    """

    async def work(client: AsyncClient) -> tuple[SubscriptionReturn, list[FlowAdvice]]:
        queue = await client.describe_queue(name)
        origin = DeadLetterOrigin(name, subscription, reason)
        source = holder or _dead_letter_queue(queue, subscription, servers)
        returning = SubscriptionReturn(client, origin, source, dry_run)
        await _check_permissions(returning)
        await _run(returning, as_json=as_json)
        if subscription not in queue.subscriptions and not returning.kept:
            raise InvalidArgument(
                f"queue {name!r} has no subscription {subscription!r}; "
                f"give -s with one of {', '.join(sorted(queue.subscriptions))}"
            )
        return returning, await advise_on_flows(client, returning.flows)

    done, flows = with_client(servers, work)
    if as_json:
        print_json(_result_map(done) | flow_fields(flows))
    else:
        _print_result(done)
        print_flows(flows, servers)
    with after_effect(has_effect=done.returned > 0 and not dry_run):
        _require_none_left(done)


def _require_none_left(done: SubscriptionReturn) -> None:
    """Fail, so that a script does not go on to purge or delete the dead-letter queue. Raises: RaftqError."""
    if done.unreadable:
        raise AccessDenied(
            f"left {counted(done.unreadable, 'letter')} that cannot be decrypted or decoded; "
            "give the queue's key in RAFTQ_ENCRYPTION_KEYS"
        )
    left = done.kept.total() + done.in_flight
    if left and not done.dry_run:
        raise QueueNotEmpty(f"left {counted(left, 'dead letter')} in {done.holder}; remove the cause, and run it again")


def _dead_letter_queue(queue: QueueDescription, subscription: str, servers: ServerOptions) -> str:
    if holder := queue.config.get("dead_letter_queue"):
        return str(holder)
    redrive = suggested(servers, "dead redrive", queue.name, options=["-s", subscription])
    raise InvalidArgument(
        f"queue {queue.name!r} has no dead-letter queue; use `{redrive}`, or name a former one with --from"
    )


async def _check_permissions(returning: SubscriptionReturn) -> None:
    """Check all the permissions that the command needs, so that one error names all that are missing."""
    needed = [NeededGrant("receive", returning.holder)]
    if not returning.dry_run:
        needed = grants_to_return(holder=returning.holder, queue=returning.origin.queue)
    await require_grants(returning.client, "returning these letters", needed)


async def _run(returning: SubscriptionReturn, *, as_json: bool) -> None:
    with ProgressBar() as bar:
        has_begun = False

        def show(searched: int, total: int) -> None:
            nonlocal has_begun
            if not has_begun and not as_json:
                bar.phase(f"searching {returning.holder}", total=total)
            has_begun = True
            bar.advance(searched, counted(returning.returned, "letter"))

        try:
            await returning.run(show)
        except BaseException:
            bar.stop()
            if returning.returned and not returning.dry_run:
                print_warning(f"{_summary(returning)}; run it again for the rest", as_json=as_json)
            raise


def _summary(done: SubscriptionReturn) -> str:
    verb = "would return" if done.dry_run else "returned"
    return (
        f"{verb} {counted(done.returned, 'dead letter')} from {done.holder} "
        f"to subscription {done.origin.subscription} of {done.origin.queue}"
    )


def _print_result(done: SubscriptionReturn) -> None:
    print_text(_summary(done))
    for reason, count in done.kept.items():
        print_text(f"left {counted(count, 'letter')} dead in {done.holder}: {reason}")
    if done.in_flight:
        print_text(f"left {counted(done.in_flight, 'letter')} that a consumer of {done.holder} holds")


def _result_map(done: SubscriptionReturn) -> dict[str, object]:
    return {
        "name": done.origin.queue,
        "subscription": done.origin.subscription,
        "dead_letter_queue": done.holder,
        "returned": done.returned,
        "kept": done.kept.total(),
        "kept_by_reason": dict(done.kept),
        "in_flight": done.in_flight,
        "unreadable": done.unreadable,
        "dry_run": done.dry_run,
    }
