"""Machines for the deployment guide: namespaces on a private bridge, with no route out."""

import shlex
import subprocess
from contextlib import ExitStack

from support.recipes import INSTALL_COMMAND, ROOT, STAND_INS, Shell

NAMES = ("n1", "n2", "n3", "n4", "workstation")
ADDRESSES = {name: f"10.77.0.{number}" for number, name in enumerate(NAMES, 1)}


class Machine(Shell):
    """A root shell in new namespaces. Everything it started ends with it."""

    def __init__(self, home, stack):
        namespaces = ["--net", "--mount", "--uts", "--pid", "--mount-proc", "--kill-child"]
        super().__init__(home, stack, ["unshare", *namespaces])
        self.run(f"hostname {home.name}; ip link set lo up")


def start_machines(directory, stack: ExitStack, one_way_ms):
    """Each machine has private copies of /etc, /opt, /mnt and /var/lib."""
    switch = Machine(directory / "switch", stack)
    switch.run("ip link add lan up type bridge")
    hosts = "".join(f"{address} {name}.example.com\n" for name, address in ADDRESSES.items())
    hosts += f"{ADDRESSES['n1']} queues.example.com\n"
    machines = {}
    for name, address in ADDRESSES.items():
        machine = machines[name] = Machine(directory / name, stack)
        cable = f"{name} netns {switch.shell.pid} type veth peer eth0 netns {machine.shell.pid}"
        subprocess.run(["ip", "link", "add", *cable.split()], check=True)
        is_delayed = one_way_ms and name != "workstation"
        switch.run(_delayed(name, one_way_ms / 2) if is_delayed else f"ip link set {name} master lan up")
        machine.run(f"""
            ip address add {address}/24 dev eth0; ip link set eth0 up
            for path in /etc /opt /mnt /var/lib; do
              mkdir -p upper$path work$path
              mount -t overlay overlay -o lowerdir=$path,upperdir=upper$path,workdir=work$path $path
            done
            echo '{hosts}' > hosts; mount --bind hosts /etc/hosts
            # The stand-in for scp writes here.
            mkdir -p ../roots/{name}.example.com/etc/raftq /etc/raftq
            mount --bind ../roots/{name}.example.com/etc/raftq /etc/raftq
            ln -s {shlex.quote(str(ROOT))} raftq
            {STAND_INS}
        """)
    machines["workstation"].run(INSTALL_COMMAND)
    return machines


def _delayed(link, milliseconds):
    return f"""
        ip link add {link}br up type bridge; ip link set {link} master {link}br up
        ip tuntap add {link}a mode tap; ip link set {link}a master {link}br up
        ip tuntap add {link}b mode tap; ip link set {link}b master lan up
        vde_switch --daemon --hub --tap {link}a --sock $PWD/{link} >{link}.log 2>&1
        until [ -S {link}/ctl ]; do sleep 0.1; done
        sleep infinity | wirefilter -v $PWD/{link}:tap://{link}b -d {milliseconds} >>{link}.log 2>&1 &
    """
