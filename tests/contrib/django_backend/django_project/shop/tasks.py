import os
import time

from raftq.contrib.django.api import base
from shop.models import Order, Run


@base.task(takes_context=True)
def record(context, name, seconds=0):
    time.sleep(seconds)
    Run.objects.create(name=name, attempt=context.attempt, process=os.getpid())


@base.task(takes_context=True)
def ship(context, order):
    record.func(context, Order.objects.get(id=order).name)


@base.task(takes_context=True)
async def ship_async(context, order):
    name = (await Order.objects.aget(id=order)).name
    await Run.objects.acreate(name=name, attempt=context.attempt, process=os.getpid())


@base.task
def forward(name):
    record.enqueue(name)


if os.environ.get("SHOP_RELEASE") != "old":

    @base.task(takes_context=True)
    def added(context, order):
        ship.func(context, order)
