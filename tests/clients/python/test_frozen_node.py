"""What a client sees when the node behind its load balancer stops responding."""

import signal

import grpc
import pytest
from google.pubsub_v1 import ListTopicsRequest

from cluster import Cluster, HAProxy, Traefik


@pytest.mark.parametrize("balancer", [HAProxy, Traefik])
def test_a_call_without_a_response_fails_with_a_status_that_clients_retry(balancer, tmp_path):
    with Cluster(tmp_path, 2, {}) as cluster:
        cluster.behind(balancer)
        with grpc.insecure_channel(cluster.balancer.address) as channel:
            call = channel.unary_unary("/google.pubsub.v1.Publisher/ListTopics", ListTopicsRequest.serialize)
            request = ListTopicsRequest(project="projects/any")
            call(request, timeout=60)
            for node in cluster.nodes:
                node.process.send_signal(signal.SIGSTOP)
            with pytest.raises(grpc.RpcError) as failure:
                call(request, timeout=60)
            for node in cluster.nodes:
                node.process.send_signal(signal.SIGCONT)
    assert failure.value.code() == grpc.StatusCode.UNAVAILABLE
