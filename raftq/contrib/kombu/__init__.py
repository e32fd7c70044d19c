"""A kombu transport, for Celery. Importing it registers `raftq://` and `raftqs://`.

transport   kombu's connection: URLs, errors and the event loop
channel     kombu's channel: AMQP's methods, on the caller's thread
broker      one connection's client, on a private thread, with these three parts:
deliveries  consumers, acks and keep-alive
queues      declaring, publishing, and expiry of temporary queues
topology    exchanges and bindings, shared through a log
masking     keeps secrets out of what kombu and Celery report
mapping     pure translation of names, arguments and messages
"""

from raftq.errors import NotInstalled

try:
    from kombu.transport import TRANSPORT_ALIASES
except ImportError as missing:
    raise NotInstalled(
        'the Celery transport needs kombu: run pip install ".[celery]" in a checkout of raftq'
    ) from missing

from raftq.contrib.kombu import masking
from raftq.contrib.kombu.transport import Transport

TRANSPORT_ALIASES.update(dict.fromkeys(["raftq", "raftqs"], "raftq.contrib.kombu:Transport"))
masking.install()

__all__ = ["Transport"]
