from django.core.wsgi import get_wsgi_application

application = get_wsgi_application()

from shop.tasks import record  # noqa: E402

record.enqueue("loaded")  # With --preload, the server forks a client that is in use.
