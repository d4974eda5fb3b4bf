"""The load balancers' files. These tests only read them.

tests/clients/python runs those of HAProxy, nginx and Traefik. No test runs Envoy, Envoy Gateway or Istio.
"""

import re
import unittest

import yaml
from envoy.config.bootstrap.v3.bootstrap_pb2 import Bootstrap
from envoy.extensions.filters.http.router.v3.router_pb2 import Router
from envoy.extensions.filters.network.http_connection_manager.v3.http_connection_manager_pb2 import HttpConnectionManager
from envoy.extensions.upstreams.http.v3.http_protocol_options_pb2 import HttpProtocolOptions
from google.protobuf import json_format
from support import ROOT
from test_chart import one, render

FILES = ROOT / "deploy/balancers"
# Five streams, as Node.js opens, on each connection that two nodes accept by default.
STREAMS = 5 * 2 * 16384
LIVENESS = "src/connector/delivery/stream/liveness.rs"
CONNECTION = "src/server/connection.rs"


def rust_seconds(file: str, constant: str) -> int:
    [seconds] = re.findall(rf"const {constant}: Duration = Duration::from_secs\((\d+)\)", (ROOT / file).read_text())
    return int(seconds)


class Envoy(unittest.TestCase):
    def setUp(self) -> None:
        # Envoy's own definitions reject an unknown field, or a value of the wrong type.
        resources = json_format.ParseDict(yaml.safe_load((FILES / "envoy.yaml").read_text()), Bootstrap()).static_resources
        [self.cluster] = resources.clusters

        self.manager = HttpConnectionManager()
        self.assertTrue(resources.listeners[0].filter_chains[0].filters[0].typed_config.Unpack(self.manager))
        self.assertTrue(self.manager.http_filters[-1].typed_config.Is(Router.DESCRIPTOR))

    def test_open_streams_do_not_trip_a_circuit_breaker(self) -> None:
        [limits] = self.cluster.circuit_breakers.thresholds
        for limit in (limits.max_connections, limits.max_pending_requests, limits.max_requests):
            self.assertGreaterEqual(limit.value, STREAMS)

    def test_no_timeout_ends_a_stream_before_the_node_does(self) -> None:
        route = self.manager.route_config.virtual_hosts[0].routes[0].route
        self.assertTrue(route.HasField("timeout"))
        self.assertEqual(route.timeout.ToNanoseconds(), 0)
        self.assertGreater(self.manager.stream_idle_timeout.seconds, 1800)

    def test_requests_get_x_forwarded_for(self) -> None:
        self.assertTrue(self.manager.use_remote_address.value)
        self.assertFalse(self.manager.skip_xff_append)

    def test_pings_detect_a_frozen_node(self) -> None:
        options = HttpProtocolOptions()
        self.assertTrue(self.cluster.typed_extension_protocol_options[options.DESCRIPTOR.full_name].Unpack(options))

        keepalive = options.explicit_http_config.http2_protocol_options.connection_keepalive
        self.assertIn(keepalive.interval.seconds, range(1, 11))
        self.assertIn(keepalive.timeout.seconds, range(1, 11))

    def test_health_checks_apply_from_the_start_and_when_most_nodes_have_failed(self) -> None:
        [check] = self.cluster.health_checks
        self.assertEqual(check.no_traffic_interval, check.interval)

        self.assertTrue(self.cluster.common_lb_config.HasField("healthy_panic_threshold"))
        self.assertEqual(self.cluster.common_lb_config.healthy_panic_threshold.value, 0)


class EnvoyGateway(unittest.TestCase):
    def test_open_streams_do_not_trip_a_circuit_breaker(self) -> None:
        objects = render({"grpcRoute": {"enabled": True, "parentRefs": [{"name": "public"}], "controller": "envoyGateway"}})
        limits = one(objects, "BackendTrafficPolicy")["spec"]["circuitBreaker"]

        self.assertEqual(set(limits), {"maxConnections", "maxPendingRequests", "maxParallelRequests"})
        for limit in limits.values():
            self.assertIn(limit, range(STREAMS, 2**32))


class Istio(unittest.TestCase):
    def setUp(self) -> None:
        self.objects = list(yaml.safe_load_all((FILES / "istio.yaml").read_text()))
        [self.route] = one(self.objects, "VirtualService")["spec"]["http"]

    def test_no_duration_is_below_the_minimum_of_one_millisecond(self) -> None:
        durations = re.findall(r"(?i)(?:timeout|interval): (.*)", yaml.safe_dump(self.objects))
        self.assertTrue(durations)
        for duration in durations:
            self.assertRegex(duration, r"^[1-9]\d*(ms|s|m|h)$")

    def test_the_route_has_no_timeout(self) -> None:
        self.assertNotIn("timeout", self.route)

    def test_only_requests_that_reached_no_node_are_retried(self) -> None:
        self.assertEqual(self.route["retries"], {"attempts": 2, "retryOn": "connect-failure,refused-stream"})


class NginxTcp(unittest.TestCase):
    def setUp(self) -> None:
        self.text = re.sub(r"#.*", "", (FILES / "nginx-tcp.conf").read_text())

    def test_connections_are_passed_through_without_a_header(self) -> None:
        self.assertEqual(re.findall(r"(?m)^(\w+) \{", self.text), ["events", "stream"])
        self.assertNotIn("proxy_protocol", self.text)

    def test_the_timeout_outlasts_a_ping_of_the_node_and_the_wait_for_its_response(self) -> None:
        [minutes] = re.findall(r"proxy_timeout (\d+)m;", self.text)
        self.assertGreater(60 * int(minutes), rust_seconds(LIVENESS, "PING_INTERVAL") + rust_seconds(CONNECTION, "PING_TIMEOUT"))


class StickyFiles(unittest.TestCase):
    def test_each_differs_from_its_plain_file_only_in_how_it_chooses_a_node(self) -> None:
        choice = ("balance ", "hash", "stick", "tcp-request content track-sc0 ", "least_conn", "zone ")

        def other_directives(name: str) -> list[str]:
            lines = (line.strip() for line in (FILES / name).read_text().splitlines())
            return [line for line in lines if line and not line.startswith(("#", *choice))]

        for plain, sticky in [("haproxy.cfg", "haproxy-sticky.cfg"), ("nginx-tcp.conf", "nginx-tcp-sticky.conf")]:
            with self.subTest(sticky):
                self.assertEqual(other_directives(sticky), other_directives(plain))


class TraefikTcp(unittest.TestCase):
    def setUp(self) -> None:
        self.config = yaml.safe_load((FILES / "traefik-tcp.yaml").read_text())

    def test_connections_are_passed_through_without_a_header(self) -> None:
        self.assertNotIn("http", self.config)
        self.assertNotRegex(yaml.safe_dump(self.config["tcp"]), "tls|proxyProtocol")

    def test_readiness_is_checked_on_the_same_port_as_by_haproxy(self) -> None:
        check = self.config["tcp"]["services"]["nodes"]["loadBalancer"]["healthCheck"]
        self.assertIn(f"check port {check['port']} ", (FILES / "haproxy.cfg").read_text())
        self.assertEqual(check["send"].split()[:2], ["GET", "/readyz"])

    def test_it_starts_and_reloads_like_the_http_file(self) -> None:
        http = yaml.safe_load((FILES / "traefik.yaml").read_text())
        self.assertEqual(self.config["entryPoints"], {"clients": http["entryPoints"]["clients"]})
        self.assertEqual(self.config["providers"], http["providers"])
        self.assertEqual(self.config["global"], http["global"])
