"""The dashboard's page with the history of one message, which is found by replaying the Raft log.

The replay runs on a thread, so that the gateway's other requests keep running.
"""

import asyncio
from typing import Any, Final

from raftq.base.env.entropy import RealEntropy
from raftq.base.ids import only_partition
from raftq.client.internal.setting_checks import Keyring, ScopedKeys, parse_url
from raftq.errors import AccessDenied, Busy, Timeout
from raftq.gateway.settings import Settings
from raftq.gateway.ui.forms import integer
from raftq.gateway.ui.job_pages import found_in_time
from raftq.gateway.ui.pages import queue_context
from raftq.gateway.ui.visit import Context, Params, Visit
from raftq.jobs.calls.message_names import NamedPosition, find_past_position, parse_name
from raftq.past.cluster import Cluster
from raftq.past.lives import history

_REPLAY_SECONDS: Final = 20
_MAX_REPLAYS: Final = 2


class ReplayLimiter:
    """Limits the number and duration of replays."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._slots = asyncio.Semaphore(_MAX_REPLAYS)

    async def page(self, visit: Visit, params: Params) -> Context:
        """Return the template's data. A `Visit` is one request, with the visitor's user and client."""
        context = await queue_context(visit, params)
        if not visit.user.may("audit"):
            raise AccessDenied("message history reads the log, which needs the audit permission")
        partition, offset = integer(params, "partition"), None
        if text := params.get("offset", "").strip():
            name = parse_name(text)  # A position, a job's id or an SQS message id.
            if isinstance(name, NamedPosition) and name.partition is None:
                if partition is None:
                    partition = only_partition(params["name"], context["queue"].partitions, "give the partition too")
                name = name._replace(partition=partition)
            partition, offset = await found_in_time(find_past_position(visit.client, params["name"], name))
        events: list[dict[str, Any]] = []
        if partition is not None and offset is not None:
            if self._slots.locked():
                raise Busy("other histories are being replayed; try again in a few seconds")
            async with self._slots:
                replay = self._replay(visit.token, params["name"], partition, offset)
                events = await asyncio.to_thread(asyncio.run, replay)
            self._open_errors(visit, params["name"], events)
        return context | {"partition": partition, "offset": offset, "events": events}

    def _open_errors(self, visit: Visit, queue: str, events: list[dict[str, Any]]) -> None:
        """Decrypt the errors for a visitor who may read the bodies. An auditor alone sees their class."""
        keys = self._settings.encryption_keys if visit.user.may("receive", queue) else {}
        keyring = Keyring(ScopedKeys(keys), RealEntropy())
        for event in events:
            for name in event.keys() & {"reason", "error"}:
                event[name] = keyring.open_error(queue, event[name])

    async def _replay(self, token: str, queue: str, partition: int, offset: int) -> list[dict[str, Any]]:
        options = self._settings.client_options
        url = parse_url(self._settings.url).with_login(user="", token=token).private_url
        trust = options.get("ssl_context") or options.get("tls_ca")
        try:
            async with asyncio.timeout(_REPLAY_SECONDS), Cluster(url, tls_ca=trust) as source:
                events = await history(source, queue, offset, partition=partition)
        except TimeoutError:
            raise Timeout(f"the replay did not finish in {_REPLAY_SECONDS} s; use `raftq queue history`") from None
        return [event.to_map() for event in events]
