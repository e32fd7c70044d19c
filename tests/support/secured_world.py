"""A simulated cluster with access control."""

import asyncio
import json
from dataclasses import replace
from functools import cache

from raftq import AsyncClient
from raftq.base.security import scram
from raftq.base.wire import handshake
from raftq.base.wire.frames import FrameKind
from support.server_world import CLIENT_PORT, ServerCluster

PASSWORD = "correct horse"


@cache
def verifier(password=PASSWORD):
    return scram.make_verifier(password, bytes(16), scram.TOKEN_ITERATIONS)


class SecuredWorld(ServerCluster):
    """`settings` apply to nodes that start later. All users have the same password."""

    def __init__(self, *names, secured=True, **options):
        self.settings = {"admin_verifier": verifier()} if secured else {}
        super().__init__(*names, **options)
        self.run(3)

    async def _run(self, name, environment, config):
        await super()._run(name, environment, replace(config, **self.settings))

    def client(self, user="admin", *, node=None, **options):
        url = ",".join(f"{name}:{CLIENT_PORT}" for name in ([node] if node else self.names))
        if user and "token" not in options:
            options = {"user": user, "password": PASSWORD} | options
        return AsyncClient(url, outside=self.client_environment, **options)

    def wait(self, coroutine):
        async def outcome():
            return await asyncio.gather(coroutine, return_exceptions=True)

        task = self.client_process.spawn(outcome())
        self.until(task.done, 600)
        [result] = task.result()
        if isinstance(result, BaseException):
            raise result
        return result

    def call(self, work, user="admin", **options):
        """The result of `work(client)` with a new client."""

        async def connected():
            async with self.client(user, **options) as client:
                return await work(client)

        return self.wait(connected())

    def login(self, user="admin", node="n1"):
        """A connection that speaks the protocol by hand."""
        wire = self.connect(node, greet=False)
        exchange = scram.ClientExchange(user, PASSWORD, "nonce")

        def hello(message):
            fields = handshake.Hello(handshake.VERSIONS, (handshake.LOGIN, handshake.LEVELS), "test", scram=message)
            return wire.answer(FrameKind.HELLO, handshake.encode_hello(fields))[1]

        hello(None)
        proof = exchange.prove(handshake.decode_challenge(hello(exchange.first)))
        exchange.verify(handshake.decode_welcome(hello(proof)).scram)
        wire.wire.welcomed()
        return wire

    def add_user(self, name, **patterns):
        admin = self.login()
        admin.control(do="create_user", user=name, verifier=verifier())
        for permission, queues in patterns.items():
            admin.control(do="grant", user=name, permissions=permission, queues=queues)
        admin.transport.close()

    def records(self, queue):
        async def read(client):
            return [json.loads(each.body) async for each in client.reader(queue, follow=False)]

        self.run(6)
        return self.call(read)
