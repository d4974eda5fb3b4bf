#!/usr/bin/env python3
"""The load from which deploy/release/pgo collects its profile: many topics, and one busy topic, on every broker.

An instrumented node writes its counts when it exits, so each one is stopped instead of killed.
"""

import argparse

from comparison.deployment import Load, System, deploy
from comparison.systems import BROKERS, Systems
from sustained import LOADS

# The lean client leaves the nodes more CPU time, but only Google's sends all that real clients do.
MANY_TOPICS = {
    "embedded": Load(topics=50, lean=True),
    "redis": Load(topics=50, lean=True),
    "postgres": Load(topics=50, lean=True),
    "embedded-secured": Load(topics=50),
}


def run_many_topics(broker: str, load: Load, seconds: int) -> None:
    with deploy(System(broker), load) as deployment:
        delivered = deployment.run(load.rate, seconds)["delivered"]
        print(f"{broker}, many topics: {delivered} deliveries", flush=True)

        deployment.client.kill()
        for node in deployment.nodes:
            node.stop()


def run_one_topic(broker: str) -> None:
    with Systems() as systems, systems.start(broker) as target:
        for title, flags, _ in LOADS.values():
            rate = target.bench(f"end-to-end {flags} --seconds=1", 0)["messages_per_second"]
            print(f"{broker}, {title}: {rate:,.0f}/s", flush=True)

        target.server.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=6, help="length of each run with many topics")
    seconds = parser.parse_args().seconds

    for broker, load in MANY_TOPICS.items():
        run_many_topics(broker, load, seconds)
    for broker in BROKERS:
        run_one_topic(broker)


if __name__ == "__main__":
    main()
