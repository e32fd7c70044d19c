"""A Flask application with a durable queue in ./data, shared by all its workers.

gunicorn --pythonpath examples --workers 2 flask_app:app
curl -d 'two coffees' localhost:8000/orders
curl -X POST localhost:8000/orders/next
"""

from flask import Flask, request

from raftq.embedded import Node

node = Node(data="data/flask", shared=True).open()  # Stops after the last worker has exited.
client = node.client()
client.create_queue("orders", exist_ok=True)

app = Flask(__name__)


@app.post("/orders")
def place_order() -> dict[str, int | None]:
    return {"offset": client.send("orders", request.get_data()).offset}


@app.post("/orders/next")
def take_order() -> dict[str, str | None]:
    for message in client.receive("orders", wait=1):
        message.ack()
        return {"order": message.body.decode(errors="replace")}
    return {"order": None}
