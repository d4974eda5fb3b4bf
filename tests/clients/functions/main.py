"""Functions of both generations for the Python Functions Framework. Each prints what it receives."""

import json
from typing import Any

import functions_framework


def report(topic: str, event_id: str, message: dict[str, Any]) -> None:
    print(json.dumps({"topic": topic, "id": event_id, "message": message}), flush=True)


def first(message: dict[str, Any], context: Any) -> None:
    report(context.resource["name"], context.event_id, message)


@functions_framework.cloud_event
def second(event: Any) -> None:
    report(event["source"].removeprefix("//pubsub.googleapis.com/"), event["id"], event.data["message"])
