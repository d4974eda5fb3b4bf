"""What a client sees when the node behind its load balancer stops responding."""

import signal

import grpc
import pytest
from google.pubsub_v1 import ListTopicsRequest

from cluster import Cluster, HAProxy, NginxTcp, Traefik, TraefikTcp
from support import fetch, wait_until

# The pings of Google's libraries, but more frequent.
KEEPALIVE = [("grpc.keepalive_time_ms", 1000), ("grpc.keepalive_timeout_ms", 3000), ("grpc.http2.ping_timeout_ms", 3000)]


def connect(cluster: Cluster, options=()) -> grpc.Channel:
    """A channel with a connection of its own."""
    assert cluster.balancer
    return grpc.insecure_channel(cluster.balancer.address, [("grpc.use_local_subchannel_pool", 1), *options])


def list_topics(channel: grpc.Channel, seconds: float = 60) -> str:
    """Returns the name of the status."""
    call = channel.unary_unary("/google.pubsub.v1.Publisher/ListTopics", ListTopicsRequest.serialize)
    try:
        call(ListTopicsRequest(project="projects/any"), timeout=seconds)
    except grpc.RpcError as error:
        return error.code().name
    return "OK"


def list_topics_on_new_connection(cluster: Cluster, seconds: float = 60) -> str:
    with connect(cluster) as channel:
        return list_topics(channel, seconds)


def freeze_the_serving_node(cluster: Cluster, channel: grpc.Channel):
    assert list_topics(channel) == "OK"

    [node] = [node for node in cluster.nodes if 'method="ListTopics"' in fetch(f"{node.admin}/metrics").decode()]
    node.process.send_signal(signal.SIGSTOP)
    return node


@pytest.mark.parametrize(
    ("balancer", "options"),
    # The last two leave the connection open, so the client has to notice.
    [(HAProxy, []), (Traefik, []), (NginxTcp, KEEPALIVE), (TraefikTcp, KEEPALIVE)],
    ids=["haproxy", "traefik", "nginx-tcp", "traefik-tcp"],
)
def test_a_call_without_a_response_fails_with_a_status_that_clients_retry(balancer, options, tmp_path):
    with Cluster(tmp_path, 2, {}) as cluster:
        cluster.behind(balancer)
        with connect(cluster, options) as channel:
            assert list_topics(channel) == "OK"
            for node in cluster.nodes:
                node.process.send_signal(signal.SIGSTOP)

            assert list_topics(channel) == "UNAVAILABLE"


@pytest.mark.parametrize("balancer", [HAProxy, Traefik, TraefikTcp], ids=["haproxy", "traefik", "traefik-tcp"])
def test_new_connections_avoid_a_frozen_node(balancer, tmp_path):
    with Cluster(tmp_path, 2, {}) as cluster:
        cluster.behind(balancer)
        with connect(cluster) as channel:
            freeze_the_serving_node(cluster, channel)

        # Several in a row, because one connection can reach the other node by chance.
        wait_until(lambda: all(list_topics_on_new_connection(cluster, 2) == "OK" for _ in range(4)), "the other node")


def test_nginx_moves_the_clients_of_a_frozen_node_only_when_it_has_stopped(tmp_path):
    with Cluster(tmp_path, 2, {}) as cluster:
        cluster.behind(NginxTcp)
        with connect(cluster) as channel:
            frozen = freeze_the_serving_node(cluster, channel)
        # Several, because nginx also sends new connections to the other node.
        assert "DEADLINE_EXCEEDED" in (list_topics_on_new_connection(cluster, 2) for _ in range(4))

        frozen.kill()
        assert list_topics_on_new_connection(cluster) == "OK"
