from contextlib import contextmanager

from shop.models import Order


def start():
    Order.objects.create(name="start")


def stop():
    Order.objects.create(name="stop")


@contextmanager
def around(message):
    yield
    Order.objects.create(name="around")
