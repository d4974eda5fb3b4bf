"""Simulates network latency on loopback."""

import atexit
import subprocess

from programs import go_program


def delaying_relay(server_port: int, round_trip_seconds: float) -> int:
    """Returns a port that forwards to another and delays the responses, until this program exits."""
    command = [str(go_program("tests/bench/tools/relay")), f"-server-port={server_port}", f"-delay={round_trip_seconds:f}s"]
    relay = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    atexit.register(relay.communicate)
    assert relay.stdout
    return int(relay.stdout.readline())
