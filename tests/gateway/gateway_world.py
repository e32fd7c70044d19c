"""The SQS operations of gateway workers, without HTTP, in front of a simulated cluster with users.

The simulator's checkers watch every log entry of that cluster.
"""

import asyncio
from contextlib import AsyncExitStack, nullcontext
from typing import get_type_hints

import msgspec

from raftq.base.env.entropy import RealEntropy
from raftq.base.limits import FEATURE_LEVEL, SECOND
from raftq.client.client import AsyncClient
from raftq.client.encryption import Keyring
from raftq.errors import RaftqError
from raftq.gateway.memory import GatewayMemory, MemoryClaim, MemoryOwner
from raftq.gateway.settings import Settings
from raftq.gateway.sqs.call import QueueCache, SqsCall
from raftq.gateway.sqs.endpoint import OPERATIONS
from raftq.gateway.sqs.errors import SqsError, translate
from raftq.gateway.sqs.handle_changes import LeaseChanger
from raftq.gateway.sqs.polling import Pollers
from raftq.gateway.sqs.publishing import SqsPublisher
from raftq.sim.deployment.cluster_setup import ClusterSetup, create_users, seeded_logins
from raftq.sim.deployment.sim_cluster import SimCluster
from raftq.sim.environment.virtual_loop import SimLoop

GRANTS = {"sender": {"*": "send"}, "worker": {"*": "receive"}}
TIMEOUT = 20
_SHAPES = {name: get_type_hints(handler)["request"] for name, handler in OPERATIONS.items()}


def now():
    return asyncio.get_running_loop().time()


async def _yes():
    return True


class Gateway:
    """One worker. `clients` has a client for each user."""

    def __init__(self, cluster, clients):
        self.cluster = cluster
        self.clients = clients
        self.admin = clients["admin"]
        self.cache = QueueCache()
        self.pollers = Pollers()
        self.tasks = []
        """Its move tasks. A gateway that stops cancels them."""
        self._publisher = SqsPublisher()
        self._lease_changer = LeaseChanger()
        self._settings = Settings(url=cluster.url)

    async def call(self, operation, url, *, user="admin", gone=None, claim=None, **fields):
        """The response, or {"Error": code}. The caller disconnects when the event `gone` is set.

        `url` is None for an operation without a queue. The response counts as unread until its `claim` is released.
        """
        call = SqsCall(
            settings=self._settings,
            cache=self.cache,
            keyring=Keyring(None, RealEntropy()),
            client=self.clients[user],
            user=user,
            base_url="http://gateway",
            invocation_id="",
            spawn=lambda work: self.tasks.append(asyncio.create_task(work)),
            abandoned=(gone or asyncio.Event()).wait,
            has_valid_key=_yes,
            publisher=self._publisher,
            pollers=self.pollers,
            lease_changer=self._lease_changer,
            response_claim=claim or MemoryClaim(GatewayMemory().responses, MemoryOwner(user)),
            own_client=lambda: nullcontext(self.admin),
        )
        if url is not None:
            fields["QueueUrl"] = url
        request = msgspec.convert(fields, _SHAPES[operation])
        try:
            return msgspec.to_builtins(await OPERATIONS[operation](call, request))
        except (SqsError, RaftqError) as error:
            return {"Error": translate(error).name}

    async def send(self, url, body, **fields):
        return await self.call("SendMessage", url, MessageBody=body, **fields)

    async def receive(self, url, **fields):
        reply = await self.call("ReceiveMessage", url, AttributeNames=["All"], **fields)
        assert "Error" not in reply, reply
        return reply.get("Messages", [])

    async def delete(self, url, message, **fields):
        handle = message["ReceiptHandle"]
        return await self.call("DeleteMessage", url, ReceiptHandle=handle, **fields)


def run(scenario, *, seed=1, nodes=1, seconds=200, level=FEATURE_LEVEL):
    """Run `scenario(gateway)` to its end."""
    with SimLoop(seed=seed) as loop, seeded_logins(seed):
        setup = ClusterSetup(has_users=True, level=level)
        cluster = SimCluster(loop, seed, nodes=nodes, clients=1, groups=2, setup=setup)
        cluster.start()
        process, outside = cluster.machine("c1").start()

        async def main():
            async with AsyncExitStack() as stack:

                def connect(**options):
                    client = AsyncClient(cluster.url, outside=outside, timeout=TIMEOUT, **options)
                    return stack.enter_async_context(client)

                clients = {"admin": await connect()}
                await create_users(clients["admin"], GRANTS)
                for user in GRANTS:
                    clients[user] = await connect(act_as=user)
                return await scenario(Gateway(cluster, clients))

        async def caught():
            try:
                return await main()
            except AssertionError as failure:  # The simulator would take it for a crash.
                return failure

        task = process.spawn(caught())
        loop.run_until_true(task.done, limit=seconds * SECOND)
        cluster.machine("c1").kill()
    if isinstance(task.result(), AssertionError):
        raise task.result()
    return task.result()
