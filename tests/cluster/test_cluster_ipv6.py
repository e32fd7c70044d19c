"""One listen setting, `[::]`, on hosts that have only IPv6, only IPv4, or both.

Each case runs this file in network and mount namespaces of its own, with a private /etc/hosts.
"""

import asyncio
import json
import shutil
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

import pytest

from raftq import AsyncClient
from raftq.embedded import Node
from raftq.gateway.server import serving
from raftq.gateway.settings import Settings

ISOLATE = ["unshare", "--map-root-user", "--net", "--mount"]
HOSTS = {
    "ipv6": ("ip address del 127.0.0.1/8 dev lo", ["[::1]"]),
    "ipv4": ("echo 1 > /proc/sys/net/ipv6/conf/lo/disable_ipv6", ["127.0.0.1"]),
    "both": ("true", ["[::1]", "127.0.0.1"]),
}


@pytest.mark.parametrize("kind", HOSTS)
def test_nodes_clients_and_gateways_reach_each_other(tmp_path, kind):
    change, addresses = HOSTS[kind]
    (tmp_path / "hosts").write_text("".join(f"{each.strip('[]')} mq.test\n" for each in addresses))
    script = f'ip link set lo up; {change}; mount --bind {tmp_path}/hosts /etc/hosts; exec "$@"'
    enter = [*ISOLATE, "sh", "-ec", script, "sh"]
    if not shutil.which("unshare") or subprocess.run([*enter, "true"], check=False).returncode:
        pytest.skip("needs ip, IPv6, and user and network namespaces")
    subprocess.run([*enter, sys.executable, __file__, tmp_path, *addresses], check=True)


async def fetch(url, body=None, **headers):
    def call():
        with build_opener(ProxyHandler({})).open(Request(url, body, headers), timeout=30) as reply:
            return reply.read().decode()

    return await asyncio.to_thread(call)


async def check_gateway(host, dialled):
    async with serving(Settings(url="raftq://mq.test:7401", host=host, port=9324, allow_open=True)):
        for each in dialled:
            base = f"http://{each}:9324"
            await fetch(f"{base}/health/ready")
            headers = {"Content-Type": "application/x-amz-json-1.0", "X-Amz-Target": "AmazonSQS.GetQueueUrl"}
            if each != "mq.test":  # A public name needs --allow-host.
                reply = json.loads(await fetch(base, b'{"QueueName": "jobs"}', **headers))
                assert reply["QueueUrl"].startswith(f"{base}/")


async def scenario(root, addresses):
    members = {"n1": "mq.test:7501", "n2": f"{addresses[0]}:7502", "n3": f"{addresses[-1]}:7503"}
    async with AsyncExitStack() as stack:
        nodes = [
            Node(
                name,
                data=root / name,
                members=members,
                groups=1,
                listen=f"[::]:740{name[1]}",
                peer_listen=f"[::]:750{name[1]}",
                admin_listen=f"[::]:760{name[1]}",
                allow_open=True,
            )
            for name in members
        ]
        for node in nodes:
            stack.callback(node.kill)
            await node.start()
        for node in nodes:
            await node.ready()
        for host in ["mq.test", *addresses]:
            async with AsyncClient(f"raftq://{host}:7402") as client:
                await client.create_queue("jobs")
                await client.send("jobs", host.encode())
                [message] = await client.receive("jobs", wait=10)
                assert bytes(message.body) == host.encode()
                await message.ack()
                for _ in range(600):  # A node registers its client address a little later.
                    if (status := await client.status())["nodes"][1]["client"]:
                        break
                    await asyncio.sleep(0.05)
            plain = addresses[0].strip("[]")  # As released nodes expect of a seed.
            assert status["nodes"][1]["peer"] == f"{plain}:7502"
            assert status["nodes"][1]["client"] == f"{plain}:7402"
            await fetch(f"http://{host}:7601/health/live")
            assert "raftq_node_info" in await fetch(f"http://{host}:7601/metrics")
        await check_gateway("::", addresses)
        await check_gateway("mq.test", ["mq.test"])


if __name__ == "__main__":
    asyncio.run(scenario(Path(sys.argv[1]), sys.argv[2:]))
