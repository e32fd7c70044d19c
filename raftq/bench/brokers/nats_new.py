"""The benchmark drivers for a recent NATS, built with Go from the official module. Debian's is years old."""

import shlex
from pathlib import Path
from typing import ClassVar, Final

from raftq.bench.brokers.driver import NotMeasured, find_program, install_path, queue_name
from raftq.bench.brokers.generators import reported_rate
from raftq.bench.brokers.links import HOST
from raftq.bench.brokers.nats import Nats
from raftq.bench.brokers.nats_client import CONSUMER

_VERSION: Final = "2.15.3"
_MODULE: Final = f"github.com/nats-io/nats-server/v2@v{_VERSION}"
_TOOL_MODULE: Final = "github.com/nats-io/natscli/nats@v0.5.0"


class NewNats(Nats):
    """JetStream of a new version, as it is configured by default."""

    name: ClassVar[str] = "nats-new"
    package: ClassVar[str | None] = None

    @classmethod
    def server(cls) -> str:
        return str(install_path(f"nats-{_VERSION}") / "nats-server")

    @classmethod
    def missing(cls) -> list[str]:
        return [] if find_program(cls.server()) else [f"nats-server {_VERSION}"]

    @classmethod
    def install_command(cls) -> tuple[str, ...]:
        install = f"go install {_MODULE} && go install {_TOOL_MODULE}"
        return ("env", f"GOBIN={install_path(f'nats-{_VERSION}')}", "sh", "-c", install)

    async def generate_load(self, message_bytes: int, seconds: float) -> tuple[int, float, float]:
        tool = Path(self.server()).with_name("nats")
        if not tool.exists():
            raise NotMeasured(f"the nats command is missing; run: {shlex.join(self.install_command())}")
        messages, stream = int(2 * seconds * self.drained_per_second), queue_name(0)

        async def bench(node: str, options: str) -> float:
            where = f"--no-context --server {HOST}:{self._ports[node]}"
            words = f"{where} bench js {options} --stream {stream} --msgs {messages} --no-progress"
            return await reported_rate([str(tool), *words.split()], r"stats: ([\d,]+) msgs/sec")

        publish = f"pub fast {stream} --size {message_bytes} --max-outstanding-acks 16"
        published = await bench(self._leaders[0], publish)
        fetch = f"fetch --consumer {CONSUMER} --acks all --batch 10000"
        return messages, published, await bench(await self._create_consumer("all"), fetch)


class SyncedNats(NewNats):
    """The same, configured to sync before it acknowledges."""

    name: ClassVar[str] = "nats-synced"
    durability: ClassVar[str] = "synced on a majority"
    settings: ClassVar[str] = ", sync_interval: always"
