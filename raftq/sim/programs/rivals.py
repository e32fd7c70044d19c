"""Instances of a program that open one named producer at about the same time.

Afterwards exactly one can write, to every partition. The others get `ProducerFenced` from `open` or from their sends.
"""

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress

from raftq.base.task_groups import together
from raftq.client.producing.producer import Producer
from raftq.errors import ProducerFenced, RaftqError
from raftq.sim.programs.arguments import overwriting
from raftq.sim.programs.model import EVENTS, ClientModel
from raftq.sim.programs.program import ClientProgram, draw_pause


class RivalInstance:
    """One instance. Call `open`, and then `write` when the openings of all instances have ended."""

    def __init__(self, program: ClientProgram, name: str) -> None:
        self.began = math.inf
        self.opened = math.inf
        """When `open` returned or was fenced. After another error, it may still fence the others."""
        self.is_fenced = False
        self.written_partitions = 0
        self._program = program
        self._name = name
        self._producer: Producer | None = None

    async def open(self) -> None:
        program = self._program
        await asyncio.sleep(draw_pause(program.choose))
        with suppress(RaftqError), program.calling("open named", EVENTS) as self.began:
            try:
                self._producer = await program.client.producer(EVENTS, name=self._name).open()
            except ProducerFenced:
                self.is_fenced = True
            self.opened = program.model.now()

    async def write(self, keys: Sequence[bytes]) -> None:
        """Send with one key for each partition, and close the client."""
        if self._producer is not None:
            await together(self._send(self._producer, key) for key in keys)
        await self._program.client.close()

    async def _send(self, producer: Producer, key: bytes) -> None:
        program = self._program
        messages = program.draw_messages("named send", EVENTS, 1, key=key)
        with suppress(RaftqError), program.calling("named send", EVENTS, messages) as began:
            try:
                receipt = await overwriting(producer.send, **program.arguments_of(messages[0]))
            except ProducerFenced as error:
                self.is_fenced = True
                program.model.failed(messages, error)
            else:
                self.written_partitions += 1
                program.model.acknowledged(messages, [receipt], began)


def check_rivals(model: ClientModel, rivals: Sequence[RivalInstance]) -> None:
    writers = [rival for rival in rivals if rival.written_partitions]
    text = f"its instances wrote to {[rival.written_partitions for rival in rivals]} partitions"
    if len(writers) > 1:
        model.report("split producer", text)
    if any(rival.opened == math.inf for rival in rivals):
        return
    if all(rival.is_fenced for rival in writers or rivals):
        model.report("no producer left", f"{text}, and are fenced")
    if any(writer.opened < rival.began for writer in writers for rival in rivals):
        model.report("producer not fenced", f"{text}, one of them after a later opening")
