# Envoy in front of two nodes. This file has never been run. See docs/operating/load-balancers.md.
static_resources:
  listeners:
    - address: {socket_address: {address: 0.0.0.0, port_value: 8085}}
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: pubsub
                codec_type: AUTO
                # Adds X-Forwarded-For, by which a node recognizes a proxy.
                use_remote_address: true
                stream_idle_timeout: 3600s
                http2_protocol_options: {initial_stream_window_size: 4194304, initial_connection_window_size: 16777216}
                route_config:
                  virtual_hosts:
                    - name: pubsub
                      domains: ["*"]
                      routes:
                        - match: {prefix: "/"}
                          route:
                            cluster: nodes
                            timeout: 0s
                            # A Node.js worker keeps its limit only if its next stream reaches the same node. To spread a
                            # client's requests over all nodes, remove hash_policy and lb_policy, unless
                            # EXACTLY_ONCE_SCOPE is node.
                            hash_policy:
                              - connection_properties: {source_ip: true}
                http_filters:
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
  clusters:
    - name: nodes
      type: STRICT_DNS
      lb_policy: RING_HASH
      connect_timeout: 5s
      # Each open stream and each waiting Pull counts as a request. The defaults are 1,024 for all nodes together.
      circuit_breakers:
        thresholds:
          - {max_connections: 1000000, max_pending_requests: 1000000, max_requests: 1000000}
      # By default, Envoy ignores its health checks once fewer than half of the nodes pass them.
      common_lb_config:
        healthy_panic_threshold: {value: 0}
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config:
            http2_protocol_options:
              # Ends the requests to a node that is frozen or unreachable. A failed health check stops only new ones.
              connection_keepalive: {interval: 5s, timeout: 5s}
      health_checks:
        - grpc_health_check: {}
          timeout: 3s
          interval: 1s
          # With the default, Envoy could take a minute to notice nodes that start after it.
          no_traffic_interval: 1s
          unhealthy_threshold: 2
          healthy_threshold: 1
      load_assignment:
        cluster_name: nodes
        endpoints:
          - lb_endpoints:
              - endpoint: {address: {socket_address: {address: node-a, port_value: 8085}}}
              - endpoint: {address: {socket_address: {address: node-b, port_value: 8085}}}
