"""Fails unless a JUnit report of nextest has a test of a node process for each class of fault."""

import re
import sys
from xml.etree import ElementTree

CLASSES = {
    "a killed node on the embedded broker": r"a_crash_keeps_everything::embedded",
    "a killed node on Redis": r"a_crash_keeps_everything::redis",
    "a killed node on PostgreSQL": r"a_crash_keeps_everything::postgres",
    "a frozen node": r"a_freeze_of_all_nodes_ends_no_lease::",
    "a frozen broker": r"a_frozen_redis_makes_calls_fail_and_not_hang::",
    "an outage of Redis": r"an_outage_of_the_broker_ends_no_lease::redis",
    "an outage of PostgreSQL": r"an_outage_of_the_broker_ends_no_lease::postgres",
    "a failover": r"^crash::failovers::",
    "a full disk": r"a_full_disk_refuses_publishes_and_loses_nothing::",
    "a full Redis": r"^brokers::outages::full_redis::",
    "corruption": r"^recovery::corruption::",
    "a step of the clock": r"steps_of_a_nodes_clock_end_no_lease_and_delete_nothing::",
    "a silent connection": r"^api::silent_connections::",
    "a hostile client": r"^security::hostile_clients::",
}


def main(report: str) -> None:
    names = [test.attrib["name"] for test in ElementTree.parse(report).iter("testcase")]
    missing = [fault for fault, pattern in CLASSES.items() if not any(re.search(pattern, name) for name in names)]
    if missing:
        sys.exit(f"tests/run: no test has run for {', '.join(missing)}; see {__file__}")


if __name__ == "__main__":
    main(sys.argv[1])
