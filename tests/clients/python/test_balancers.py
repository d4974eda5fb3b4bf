"""The load balancers' shipped files. The sticky ones run with the `node` scope of exactly-once delivery."""

import base64
import http.client
import json
import queue
import signal
import time
import urllib.parse
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import grpc
import pytest
from google.pubsub_v1 import AcknowledgeRequest, PublishRequest, PullRequest, PullResponse, ReceivedMessage, StreamingPullRequest

from cluster import BALANCERS, PLAIN, STICKY, Cluster, Traefik, TraefikTcp
from conftest import Clients
from support import fetch, http_status, wait_until

SUBSCRIPTIONS = 12
sticky = pytest.mark.parametrize("cluster", STICKY, indirect=True)


def scope(balancer: str) -> dict[str, str]:
    return {"CONNECTORS_GCP_EXACTLY_ONCE_SCOPE": "node"} if balancer in STICKY else {}


@pytest.fixture(params=BALANCERS)
def cluster(request, tmp_path):
    with Cluster(tmp_path, 2, scope(request.param)) as made:
        made.behind(BALANCERS[request.param])
        yield made


def pairs(clients, count=SUBSCRIPTIONS):
    """Topics with an exactly-once subscription each."""
    made = []
    for number in range(count):
        topic = clients.publisher.topic_path(clients.project, f"topic-{number}")
        name = clients.subscriber.subscription_path(clients.project, f"sub-{number}")
        clients.publisher.create_topic(name=topic)
        request = {"name": name, "topic": topic, "enable_exactly_once_delivery": True, "ack_deadline_seconds": 60}
        clients.subscriber.create_subscription(request=request)
        made.append((topic, name))
    return made


def assert_one_node_served(cluster: Cluster) -> None:
    shares = [node.sent_messages() for node in cluster.nodes]
    assert sum(share > 0 for share in shares) == 1, shares


class Raw:
    """Calls with a routing header of the caller's choice."""

    def __init__(self, address: str, user_agent: str = ""):
        self.channel = grpc.insecure_channel(address, options=[("grpc.primary_user_agent", user_agent)])

    def call(self, method: str, request, header, parse=lambda raw: raw):
        call = self.channel.unary_unary(f"/google.pubsub.v1.Subscriber/{method}", type(request).serialize, parse)
        metadata = [("x-goog-request-params", header)] if header is not None else []
        return call(request, metadata=metadata, timeout=30)

    def pull(self, name: str, header):
        request = PullRequest(subscription=name, max_messages=1)
        return self.call("Pull", request, header, PullResponse.deserialize).received_messages

    def ack(self, name: str, ack_id: str, header) -> None:
        self.call("Acknowledge", AcknowledgeRequest(subscription=name, ack_ids=[ack_id]), header)

    def close(self):
        self.channel.close()


def spellings(name: str):
    encoded = urllib.parse.quote(name, safe="")
    return [
        name,  # Ruby sends this on a stream.
        f"subscription={name}",
        f"subscription={encoded}",
        f"subscription={encoded.replace('%2F', '%2f')}",
        f"&subscription={name}",
        f"&subscription={encoded}",
        f"a=b&subscription={encoded}&c=d",
        f"topic=projects/p/topics/t&subscription={name}",
    ]


@sticky
def test_every_spelling_of_the_header_leads_to_the_same_node(cluster):
    clients = Clients(cluster.balancer.address)
    raw = Raw(cluster.balancer.address)
    for topic, name in pairs(clients):
        ways = spellings(name)
        for _ in ways:
            clients.publisher.publish(topic, b"m").result(timeout=30)
        for number, way in enumerate(ways):
            received = raw.pull(name, way)
            assert len(received) == 1, way
            # In the `node` scope any other node refuses the id.
            raw.ack(name, received[0].ack_id, ways[(number + 1) % len(ways)])
    shares = [node.sent_messages() for node in cluster.nodes]
    assert sum(shares) == SUBSCRIPTIONS * len(spellings("s"))
    assert_one_node_served(cluster)
    raw.close()
    clients.subscriber.close()


@pytest.mark.parametrize(
    ("user_agent", "pull_header"),
    [("", None), ("grpc-java-netty/1.83.0", "subscription={}"), ("grpc-node-js/1.14.0", "subscription={}")],
    ids=["never-sent", "java", "node"],
)
@sticky
def test_a_client_that_omits_the_header_stays_on_its_node(cluster, user_agent, pull_header):
    clients = Clients(cluster.balancer.address)
    raw = Raw(cluster.balancer.address, user_agent)
    for topic, name in pairs(clients):
        clients.publisher.publish(topic, b"m").result(timeout=30)
        received = raw.pull(name, pull_header and pull_header.format(name))
        raw.ack(name, received[0].ack_id, None)
    raw.close()
    clients.subscriber.close()


@sticky
def test_another_node_would_refuse(cluster):
    """Without this the tests above would prove nothing."""
    clients = Clients(cluster.balancer.address)
    balanced = Raw(cluster.balancer.address)
    direct = [Raw(node.address) for node in cluster.nodes]
    topic, name = pairs(clients, 1)[0]
    clients.publisher.publish(topic, b"m").result(timeout=30)
    received = balanced.pull(name, f"subscription={name}")
    outcomes = []
    for node in direct:
        try:
            node.ack(name, received[0].ack_id, None)
            outcomes.append("acknowledged")
        except grpc.RpcError as error:
            outcomes.append(error.code().name)
    assert sorted(outcomes) == ["FAILED_PRECONDITION", "acknowledged"], outcomes
    for each in (balanced, *direct):
        each.close()
    clients.subscriber.close()


@sticky
def test_rest_and_grpc_meet_on_one_node(cluster):
    clients = Clients(cluster.balancer.address)
    raw = Raw(cluster.balancer.address)
    for topic, name in pairs(clients, 6):
        clients.publisher.publish(topic, b"hello").result(timeout=30)
        url = f"http://{cluster.balancer.rest}/v1/{name}:pull"
        request = urllib.request.Request(url, b'{"maxMessages": 1}', {"Content-Type": "application/json"})
        with urllib.request.urlopen(request, timeout=30) as answer:
            received = json.load(answer)["receivedMessages"]
        assert base64.b64decode(received[0]["message"]["data"]) == b"hello"
        raw.ack(name, received[0]["ackId"], f"subscription={urllib.parse.quote(name, safe='')}")
    raw.close()
    clients.subscriber.close()


@sticky
def test_the_official_client_gets_every_ack_confirmed(cluster, inbox):
    clients = Clients(cluster.balancer.address)
    results = []
    boxes = []
    for topic, name in pairs(clients, 8):
        boxes.append(inbox(clients, name, lambda message: results.append(message.ack_with_response())))
        for number in range(25):
            clients.publisher.publish(topic, str(number).encode()).result(timeout=30)
    for box in boxes:
        box.take(25)
    # Raises what the server answered to an id it refused.
    for result in results:
        result.result(timeout=30)
    assert len(results) == 200
    assert_one_node_served(cluster)


@sticky
def test_clients_at_different_addresses_use_both_nodes(cluster):
    clients = Clients(cluster.balancer.address)
    [(topic, name)] = pairs(clients, 1)

    for number in range(1, 31):
        clients.publisher.publish(topic, b"m").result(timeout=30)
        source = (f"127.{number}.0.1", 0)
        with closing(http.client.HTTPConnection(cluster.balancer.rest, timeout=30, source_address=source)) as connection:
            connection.request("POST", f"/v1/{name}:pull", '{"maxMessages": 1}', {"Content-Type": "application/json"})
            assert len(json.load(connection.getresponse())["receivedMessages"]) == 1

    assert all(node.sent_messages() > 0 for node in cluster.nodes)
    clients.subscriber.close()


def serving_node(cluster: Cluster, name: str):
    """The node that a new connection reaches. The subscription must have a message."""
    before = [node.sent_messages() for node in cluster.nodes]
    url = f"http://{cluster.balancer.rest}/v1/{name}:pull"
    assert json.loads(fetch(url, "POST", {"maxMessages": 1}))["receivedMessages"]

    [node] = [node for node, sent in zip(cluster.nodes, before, strict=True) if node.sent_messages() > sent]
    return node


def backlog(cluster: Cluster) -> str:
    """The name of a new subscription with 100 messages."""
    node = cluster.nodes[0]
    node.call("PUT", "topics/orders", {})
    subscription = node.call("PUT", "subscriptions/billing", {"topic": "projects/shop/topics/orders"})
    node.call("POST", "topics/orders:publish", {"messages": [{"data": "bQ=="}] * 100})
    return subscription["name"]


@pytest.mark.parametrize(
    ("cluster", "count"),
    [("haproxy", 2), ("nginx-tcp", 2), ("traefik-tcp", 2), ("haproxy-sticky", 1), ("nginx-tcp-sticky", 1)],
    indirect=["cluster"],
)
def test_how_many_nodes_the_connections_of_one_client_reach(cluster, count):
    name = backlog(cluster)
    assert len({serving_node(cluster, name) for _ in range(10)}) == count


@pytest.mark.parametrize("cluster", PLAIN, indirect=True)
def test_in_the_default_scope_a_client_can_acknowledge_on_any_of_its_connections(cluster):
    clients = Clients(cluster.nodes[0].address)
    [(topic, name)] = pairs(clients, 1)
    url = f"http://{cluster.balancer.rest}/v1/{name}"

    ack_ids = []
    for _ in range(10):
        clients.publisher.publish(topic, b"m").result(timeout=30)
        [received] = json.loads(fetch(f"{url}:pull", "POST", {"maxMessages": 1}))["receivedMessages"]
        ack_ids.append(received["ackId"])
    assert all(node.sent_messages() > 0 for node in cluster.nodes)

    # One node gets the IDs of both, and the request fails if it rejects any.
    fetch(f"{url}:acknowledge", "POST", {"ackIds": ack_ids})
    clients.subscriber.close()


@pytest.mark.parametrize(("cluster", "stays"), [("haproxy-sticky", True), ("nginx-tcp-sticky", False)], indirect=["cluster"])
def test_whether_a_connected_client_stays_on_its_new_node_when_the_old_one_returns(cluster, stays):
    name = backlog(cluster)
    old = serving_node(cluster, name)
    old.kill()

    with closing(Raw(cluster.balancer.address)) as connected:
        assert connected.pull(name, None)
        old.start()
        wait_until(old.is_ready, "the old node")
        # Longer than the load balancers take to use a node again.
        time.sleep(7)

        assert (serving_node(cluster, name) is not old) == stays


def test_a_starting_balancer_returns_only_unavailable(cluster):
    """Subscribers stop permanently on UNIMPLEMENTED, which is how gRPC reports HTTP 404."""
    cluster.balancer.close()
    cluster.balancer.launch()

    errors = set()
    deadline = time.monotonic() + 60
    while True:
        assert time.monotonic() < deadline, errors
        # A shared connection would back off, and miss the first moments.
        with grpc.insecure_channel(cluster.balancer.address, [("grpc.use_local_subchannel_pool", 1)]) as channel:
            try:
                channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=30)
                break
            except grpc.RpcError as error:
                errors.add(error.code().name)

    assert errors <= {"UNAVAILABLE"}


@pytest.mark.parametrize(
    ("kind", "rule", "other_rule", "status"),
    [(Traefik, "PathPrefix(`/`)", "PathPrefix(`/v1`)", 404), (TraefikTcp, "HostSNI(`*`)", "ClientIP(`127.0.0.2`)", 0)],
    ids=["traefik", "traefik-tcp"],
)
def test_traefik_loads_its_file_only_on_sighup(kind, rule, other_rule, status, tmp_path):
    with Cluster(tmp_path, 2, {}) as cluster:
        balancer = cluster.behind(kind)
        url = f"http://{balancer.rest}/"
        file = balancer.config
        text = file.read_text()

        # An editor has truncated the file. Traefik applies a watched file within two seconds.
        file.write_text("")
        time.sleep(3)
        assert http_status(url) == 200

        file.write_text(text.replace(rule, other_rule))
        balancer.process.send_signal(signal.SIGHUP)
        wait_until(lambda: http_status(url) == status, "the changed route")


@pytest.mark.parametrize(("subscription", "deadline", "status"), [("absent", 60, "NOT_FOUND"), ("sub-0", 1, "INVALID_ARGUMENT")])
def test_a_rejected_stream_ends_with_the_status_of_the_node(cluster, subscription, deadline, status):
    clients = Clients(cluster.balancer.address)
    pairs(clients, 1)
    name = clients.subscriber.subscription_path(clients.project, subscription)
    with grpc.insecure_channel(cluster.balancer.address) as channel:
        open_stream = channel.stream_stream("/google.pubsub.v1.Subscriber/StreamingPull", StreamingPullRequest.serialize)
        for _ in range(10):
            requests = queue.Queue()
            requests.put(StreamingPullRequest(subscription=name, stream_ack_deadline_seconds=deadline))
            with pytest.raises(grpc.RpcError) as ended:
                list(open_stream(iter(requests.get, None), timeout=30))
            requests.put(None)
            assert ended.value.code().name == status
    clients.subscriber.close()


def test_a_stream_can_send_more_in_total_than_the_largest_request(cluster):
    """nginx applies its limit for a request body to a whole stream."""
    clients = Clients(cluster.balancer.address)
    [(_, name)] = pairs(clients, 1)
    first = StreamingPullRequest.serialize(StreamingPullRequest(subscription=name, stream_ack_deadline_seconds=60))
    # Field 100 with 256 KiB, which the node ignores.
    padding = b"\xa2\x06\x80\x80\x10" + bytes(256 << 10)
    invalid = StreamingPullRequest.serialize(StreamingPullRequest(stream_ack_deadline_seconds=1))

    with grpc.insecure_channel(cluster.balancer.address) as channel, pytest.raises(grpc.RpcError) as ended:
        open_stream = channel.stream_stream("/google.pubsub.v1.Subscriber/StreamingPull")
        list(open_stream(iter([first, *[padding] * 160, invalid]), timeout=120))

    # Only the last request causes this error, so all of them have arrived.
    assert ended.value.code().name == "INVALID_ARGUMENT"
    assert "deadline" in ended.value.details()
    clients.subscriber.close()


@pytest.mark.parametrize("balancer", BALANCERS)
def test_no_request_or_stream_fails_when_connections_reach_their_maximum_age(balancer, tmp_path):
    """Without the library's retries, which would hide a failure."""
    settings = {"CONNECTORS_GCP_MAX_CONNECTION_AGE_SECONDS": "1"} | scope(balancer)

    with Cluster(tmp_path, 2, settings) as cluster, ThreadPoolExecutor(8) as threads:
        clients = Clients(cluster.behind(BALANCERS[balancer]).address)
        closed_streams = []

        def receive(name: str) -> Iterator[ReceivedMessage]:
            """Opens another stream only after the node has closed one on purpose."""
            routing = [("x-goog-request-params", f"subscription={name}")]
            deadline = time.monotonic() + 120
            while time.monotonic() < deadline:
                requests: queue.Queue[StreamingPullRequest | None] = queue.Queue()
                # A message that is lost with its stream does not return before the test times out.
                requests.put(StreamingPullRequest(subscription=name, stream_ack_deadline_seconds=600))
                stream = clients.subscriber.transport.streaming_pull(iter(requests.get, None), metadata=routing, timeout=120)

                try:
                    yield from (message for response in stream for message in response.received_messages)
                    pytest.fail("the stream ended with OK")
                except grpc.RpcError as error:
                    assert error.code().name == "UNAVAILABLE"
                    assert error.details().startswith("The service was unable to fulfill your request.")
                    closed_streams.append(name)
                finally:
                    requests.put(None)

        def exchange(pair: tuple[str, str]) -> None:
            topic, name = pair
            until = time.monotonic() + 10
            with closing(receive(name)) as messages:
                while time.monotonic() < until:
                    request = PublishRequest(topic=topic, messages=[{"data": b"m" * 10_000}])
                    [message_id] = clients.publisher.transport.publish(request, timeout=60).message_ids

                    received = next(messages)
                    assert received.message.message_id == message_id
                    clients.subscriber.acknowledge(subscription=name, ack_ids=[received.ack_id], retry=None)

        list(threads.map(exchange, pairs(clients, 8)))
        clients.subscriber.close()

    # An HTTP proxy keeps its connections, and so its streams stay open.
    assert bool(closed_streams) == (balancer not in ("nginx", "traefik"))
