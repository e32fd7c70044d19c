"""The queue state machine's commands and their encoding in the log.

`layout` defines the bytes and packs their parts, and `decoding` decodes and validates. `core` and the
other modules define the commands and their encoders.
"""

from raftq.broker.queue.commands.core import Ack as Ack
from raftq.broker.queue.commands.core import Attach as Attach
from raftq.broker.queue.commands.core import Configure as Configure
from raftq.broker.queue.commands.core import Deliver as Deliver
from raftq.broker.queue.commands.core import DeliverRequest as DeliverRequest
from raftq.broker.queue.commands.core import DeliveryItem as DeliveryItem
from raftq.broker.queue.commands.core import Drop as Drop
from raftq.broker.queue.commands.core import Extend as Extend
from raftq.broker.queue.commands.core import Nack as Nack
from raftq.broker.queue.commands.core import OpenProducer as OpenProducer
from raftq.broker.queue.commands.core import OpenSession as OpenSession
from raftq.broker.queue.commands.core import Purge as Purge
from raftq.broker.queue.commands.core import PurgeDead as PurgeDead
from raftq.broker.queue.commands.core import Redrive as Redrive
from raftq.broker.queue.commands.core import Release as Release
from raftq.broker.queue.commands.core import Start as Start
from raftq.broker.queue.commands.core import Subscribe as Subscribe
from raftq.broker.queue.commands.core import Tick as Tick
from raftq.broker.queue.commands.core import Unsubscribe as Unsubscribe
from raftq.broker.queue.commands.core import encode_ack as encode_ack
from raftq.broker.queue.commands.core import encode_attach as encode_attach
from raftq.broker.queue.commands.core import encode_configure as encode_configure
from raftq.broker.queue.commands.core import encode_deliver as encode_deliver
from raftq.broker.queue.commands.core import encode_drop as encode_drop
from raftq.broker.queue.commands.core import encode_extend as encode_extend
from raftq.broker.queue.commands.core import encode_nack as encode_nack
from raftq.broker.queue.commands.core import encode_open_producer as encode_open_producer
from raftq.broker.queue.commands.core import encode_open_session as encode_open_session
from raftq.broker.queue.commands.core import encode_purge as encode_purge
from raftq.broker.queue.commands.core import encode_redrive as encode_redrive
from raftq.broker.queue.commands.core import encode_release as encode_release
from raftq.broker.queue.commands.core import encode_start as encode_start
from raftq.broker.queue.commands.core import encode_subscribe as encode_subscribe
from raftq.broker.queue.commands.core import encode_tick as encode_tick
from raftq.broker.queue.commands.core import encode_unsubscribe as encode_unsubscribe
from raftq.broker.queue.commands.layout import NO_SESSION as NO_SESSION
from raftq.broker.queue.commands.layout import SESSIONLESS as SESSIONLESS
from raftq.broker.queue.commands.layout import CommandSender as CommandSender
