"""What the libraries for other languages need from a status, checked with their requests on the wire."""

import pytest
from cluster import Cluster, Nginx, Traefik
from conftest import Clients, Server
from google.pubsub_v1 import AcknowledgeRequest, ModifyAckDeadlineRequest
from wire import CSHARP, JAVA, NODE_STREAMS, OLD_JAVA, PHP, PYTHON, RUBY, Outcome, Stream

PERMANENT = "PERMANENT_FAILURE_INVALID_ACK_ID"
TRANSIENT = "TRANSIENT_FAILURE_INVALID_ACK_ID"


def deliveries(clients: Clients, stale: int, valid: int) -> tuple[str, list[str], list[str]]:
    """An exactly-once subscription, with ack IDs that have been nacked and others that are outstanding."""
    topic, name = clients.pair(enable_exactly_once_delivery=True, ack_deadline_seconds=600)
    for published in [clients.publisher.publish(topic, b"m") for _ in range(stale + valid)]:
        published.result(timeout=120)

    ids: list[str] = []
    while len(ids) < stale + valid:
        ids += [received.ack_id for received in clients.pull_now(name, 1000)]
    clients.subscriber.modify_ack_deadline(subscription=name, ack_ids=ids[:stale], ack_deadline_seconds=0)
    return name, ids[:stale], ids[stale:]


def test_late_acks_leave_the_nodes_behind_nginx_in_service(tmp_path):
    with Cluster(tmp_path, 2, {}) as cluster:
        nginx = cluster.behind(Nginx)
        name, stale, _ = deliveries(Clients(nginx.address), 1000, 0)

        # These libraries take an ID that is missing from a list for a success, and an empty list for a failure of all IDs.
        for library in (JAVA, CSHARP):
            for count in (*range(150, 260, 5), 400, 1000):
                outcome = library.grpc_call(nginx.address, AcknowledgeRequest(subscription=name, ack_ids=stale[:count]))
                assert outcome.code == "FAILED_PRECONDITION"
                assert set(outcome.listed) == set(stale[:count]) or (count > 150 and not outcome.listed)

        # This one takes an empty list for a success too, so its list fills nginx's buffer.
        for count in (*range(280, 400, 5), 1000):
            outcome = OLD_JAVA.grpc_call(nginx.address, AcknowledgeRequest(subscription=name, ack_ids=stale[:count]))
            assert outcome.code == "FAILED_PRECONDITION"
            assert set(outcome.listed) == set(stale[:count]) or (count > 280 and not outcome.listed)

        everything = AcknowledgeRequest(subscription=name, ack_ids=stale)
        assert set(JAVA.rest_call(nginx.rest, everything).listed) == set(stale)
        assert "upstream" not in nginx.log.read_text()


def test_many_extensions_that_follow_their_acks_do_not_fail_the_others(clients, server):
    name, stale, valid = deliveries(clients, 1, 400)
    clients.subscriber.acknowledge(subscription=name, ack_ids=valid[1:])

    request = ModifyAckDeadlineRequest(subscription=name, ack_ids=stale + valid, ack_deadline_seconds=60)
    assert CSHARP.grpc_call(server.address, request).listed == {stale[0]: PERMANENT}


def test_without_a_proxy_only_the_library_limits_the_list(clients, server):
    name, stale, _ = deliveries(clients, 500, 0)
    request = AcknowledgeRequest(subscription=name, ack_ids=stale)

    assert set(JAVA.grpc_call(server.address, request).listed) == set(stale)
    for library in (CSHARP, RUBY):
        assert library.grpc_call(server.address, request) == Outcome("FAILED_PRECONDITION", PERMANENT, {})


def test_retries_tell_python_the_result_of_every_id(clients, server):
    name, stale, valid = deliveries(clients, 70, 3)
    pending = valid + stale
    while (outcome := PYTHON.grpc_call(server.address, AcknowledgeRequest(subscription=name, ack_ids=pending))).listed:
        assert outcome.code == ("FAILED_PRECONDITION" if set(outcome.listed) == set(pending) else "ABORTED")
        assert PERMANENT in outcome.listed.values()
        pending = [ack_id for ack_id in pending if outcome.listed.get(ack_id) != PERMANENT]

    assert outcome.code == "OK"
    assert pending == valid


@pytest.mark.parametrize("call", [PHP.grpc_call, PHP.rest_call], ids=["grpc", "rest"])
def test_php_gets_the_code_and_reason_of_google_and_retries_the_valid_ids(clients, server, call):
    name, stale, valid = deliveries(clients, 1, 1)
    expected = Outcome("INVALID_ARGUMENT", "EXACTLY_ONCE_ACKID_FAILURE", {stale[0]: PERMANENT, valid[0]: TRANSIENT})

    extension = ModifyAckDeadlineRequest(subscription=name, ack_ids=stale + valid, ack_deadline_seconds=600)
    assert call(server.address, extension) == expected
    assert call(server.address, AcknowledgeRequest(subscription=name, ack_ids=stale + valid)) == expected
    assert call(server.address, AcknowledgeRequest(subscription=name, ack_ids=valid)).code == "OK"


def test_an_extension_that_its_ack_overtook_does_not_fail_the_batch_of_ruby(clients, server):
    name, stale, valid = deliveries(clients, 1, 19)
    clients.subscriber.acknowledge(subscription=name, ack_ids=valid[:1])

    extension = ModifyAckDeadlineRequest(subscription=name, ack_ids=valid, ack_deadline_seconds=600)
    assert RUBY.grpc_call(server.address, extension).code == "OK"

    late = AcknowledgeRequest(subscription=name, ack_ids=stale + valid)
    assert RUBY.grpc_call(server.address, late) == Outcome("FAILED_PRECONDITION", PERMANENT, {stale[0]: PERMANENT})


def test_a_stream_over_the_request_quota_ends_with_a_code_that_go_retries(tmp_path):
    with Server(tmp_path, {"LIMIT_REQUESTS_PER_SECOND": "1"}) as node:
        streams = [Stream(JAVA, node.address, "projects/shop/subscriptions/absent") for _ in range(30)]
        assert {stream.read_to_end()[1] for stream in streams} == {"NOT_FOUND", "UNAVAILABLE"}
        assert any("Quota exceeded" in stream.call.details() for stream in streams)


@pytest.mark.parametrize("exactly_once", [False, True])
def test_only_the_libraries_that_need_one_get_an_empty_response(clients, server, exactly_once):
    _, name = clients.pair(enable_exactly_once_delivery=exactly_once)
    expected = {NODE_STREAMS: [exactly_once], CSHARP: [] if exactly_once else [False], JAVA: []}
    streams = {library: Stream(library, server.address, name, ("x-landline-stream-close-seconds", "1")) for library in expected}

    for library, stream in streams.items():
        responses, code = stream.read_to_end()
        assert [response.subscription_properties.exactly_once_delivery_enabled for response in responses] == expected[library]
        assert code == "UNAVAILABLE"


@pytest.mark.parametrize("seconds", ["0", "soon"])
def test_an_invalid_closing_time_is_rejected(clients, server, seconds):
    stream = Stream(JAVA, server.address, clients.pair()[1], ("x-landline-stream-close-seconds", seconds))
    assert stream.read_to_end() == ([], "INVALID_ARGUMENT")


@pytest.mark.parametrize("seconds", [1, 2**62, 2**64 - 1], ids=["passed", "distant", "largest"])
def test_a_stream_opens_with_any_valid_closing_time(tmp_path, seconds):
    with Server(tmp_path, {"STREAM_CLOSE_SECONDS": "1"}) as node:
        header = ("x-landline-stream-close-seconds", str(seconds))
        responses, code = Stream(CSHARP, node.address, Clients(node.address).pair()[1], header, delay=2).read_to_end()
        assert (len(responses), code) == (1, "UNAVAILABLE")


@pytest.mark.parametrize("is_killed", [False, True], ids=["healthy", "killed"])
def test_traefik_resets_an_idle_stream_only_if_its_node_has_failed(tmp_path, is_killed):
    with Cluster(tmp_path, 2, {}) as cluster:
        address = cluster.behind(Traefik).address
        # The stream takes longer to open than the margin between its lifetime and Traefik's timeout.
        stream = Stream(CSHARP, address, Clients(address).pair()[1], delay=3)
        next(stream.call)

        if is_killed:
            for node in cluster.nodes:
                node.kill()
        assert stream.read_to_end()[1] in ({"UNAVAILABLE", "INTERNAL"} if is_killed else {"UNAVAILABLE"})
