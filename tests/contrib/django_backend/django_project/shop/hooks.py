from contextlib import contextmanager

from asgiref.sync import sync_to_async
from django.db import connection

from shop.models import Order


def start():
    Order.objects.create(name="start")
    connection.connection.close()  # As if the server had dropped it.


def stop():
    Order.objects.create(name="stop")


async def start_async():
    await sync_to_async(start)()


async def stop_async():
    await sync_to_async(stop)()


@contextmanager
def around(message):
    yield
    Order.objects.create(name="around")
