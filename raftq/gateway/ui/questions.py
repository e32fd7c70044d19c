"""The questions that the dashboard asks before an action that destroys something or cannot be undone.

A question is a page of its own, so it counts at the time of asking, and needs no JavaScript. It names the exact
target, and posts the form again with the answer. Each function here checks the permission of its action, and changes
nothing. The pages that purge, delete and seek are questions themselves.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from raftq.base.text.quantities import counted
from raftq.gateway.sqs import move_tasks
from raftq.gateway.ui import dead_letter_pages, job_pages, subscription_page
from raftq.gateway.ui.forms import blaming, integer
from raftq.gateway.ui.job_pages import find_requested_job
from raftq.gateway.ui.pages import queue_context
from raftq.gateway.ui.queue_forms import losses_of_edit
from raftq.gateway.ui.subscription_page import subscription_of
from raftq.gateway.ui.visit import Params, Visit
from raftq.jobs.calls.job_actions import Action
from raftq.jobs.calls.run_now import RunNow


class Question(NamedTuple):
    """`button` answers it with yes. `fields` are posted with the answer, besides those of the form."""

    title: str
    button: str
    details: Sequence[str] = ()
    fields: Mapping[str, object] = {}


def _count(count: int, noun: str) -> str:
    return counted(count, noun, grouped=True)


def _position(params: Params) -> str:
    return f"{integer(params, 'partition')}:{integer(params, 'offset')}"


async def edit(visit: Visit, params: Params) -> Question | None:
    losses = await losses_of_edit(visit, params)
    if not losses.sentences:
        return None
    fields = {"counted": losses.messages, "basis": losses.basis}
    return Question(f"Change the settings of {params['name']}?", "Save anyway", losses.sentences, fields)


async def promote(visit: Visit, params: Params) -> Question:
    visit.require("admin")
    queue = await visit.call.queue(params["name"])
    also = f" and its dead-letter queue {queue.dead_letter_queue}" if queue.dead_letter_queue else ""
    return Question(
        f"Promote {queue.name}{also}?", "Promote", ["A promoted queue stops following the primary for good."]
    )


async def cancel_message(visit: Visit, params: Params) -> Question:
    visit.require("send", params["name"])
    title = f"Cancel the message {_position(params)} of {params['name']}?"
    return Question(title, "Cancel message", ["No subscription will get it. This cannot be undone."])


async def skip(visit: Visit, params: Params) -> Question:
    partition, offset = (await subscription_page.find_chosen(visit, params))[:2]
    title = f"Skip the message {partition}:{offset} in the subscription {subscription_of(params)} of {params['name']}?"
    return Question(title, "Skip", ["It becomes a dead letter, and the later messages of its key go on without it."])


async def redrive(visit: Visit, params: Params) -> Question | None:
    if "all" not in params:
        return None
    name, subscription = params["name"], subscription_of(params)
    planned = await visit.client.redrive(name, subscription=subscription, dry_run=True)
    title = f"Redrive {_count(planned.count, 'dead letter')} in the subscription {subscription} of {name}?"
    return Question(title, "Redrive all", ["They will be delivered again."])


async def move(visit: Visit, params: Params) -> Question:
    visit.require("manage", params["name"])
    move_tasks.check_rate(integer(params, "rate"))
    if destination := params.get("destination", "").strip():
        with blaming("destination"):
            await move_tasks.check_destination(visit.call, await visit.call.queue(params["name"]), destination)
    context = await queue_context(visit, params)
    sources = ", ".join(context["queue"].dead_letter_sources or ())
    where = destination or f"the queues where they failed ({sources})"
    title = f"Move {_count(context['totals']['ready'], 'message')} from {params['name']} to {where}?"
    return Question(title, "Start redrive", fields={"latest": await dead_letter_pages.latest_move(visit, params)})


async def move_one(visit: Visit, params: Params) -> Question:
    visit.require("manage", params["name"])
    return Question(f"Redrive the message {_position(params)} of {params['name']}?", "Redrive")


async def _about_jobs(visit: Visit, params: Params, verb: str, count: int, state: str, detail: str) -> Question:
    queue = await visit.client.get_queue(params["queue"])
    title = f"{verb} {_count(count, f'{state} job')} of {params['task']} in {queue.name}?"
    return Question(title, f"{verb} them", [detail], {"queue_id": queue.id, "counted": count})


async def change_jobs(action: Action, visit: Visit, params: Params) -> Question:
    count = await job_pages.count_all(action, visit, params)
    if action == "retry":
        return await _about_jobs(visit, params, "Retry", count, "dead", "They will run again.")
    state = params.get("state") or "waiting"
    return await _about_jobs(visit, params, "Cancel", count, state, "This cannot be undone.")


async def run_jobs(visit: Visit, params: Params) -> Question:
    planned = RunNow(visit.client, dry_run=True)
    await planned.run_retrying(*job_pages.selected(visit, params))
    detail = "They run before they are due, and each uses an attempt."
    return await _about_jobs(visit, params, "Run", planned.changed, "retrying", detail)


async def change_job(verb: str, detail: str, visit: Visit, params: Params) -> Question:
    job = await find_requested_job(visit, params)
    visit.require("manage" if verb == "Run" else "send", job.queue)
    return Question(f"{verb} the job {job.id} of {job.task}?", f"{verb} it", [detail])


async def revoke(visit: Visit, params: Params) -> Question:
    visit.require("admin")
    permission, queues = params.get("permission", ""), params.get("queues", "")
    where = "" if permission in {"admin", "audit"} else f" on {queues}"
    return Question(f"Revoke {permission}{where} from {params['name']}?", "Revoke")


async def end_credential(verb: str, kind: str, visit: Visit, params: Params) -> Question:
    visit.require("admin")
    title = f"{verb} the {kind} {params.get('id', '')} of {params['name']}?"
    return Question(title, verb, ["Its clients stop working. This cannot be undone."])
