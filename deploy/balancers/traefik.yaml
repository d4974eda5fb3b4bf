# Traefik 3.6 or newer in front of several Landline nodes. gRPC and REST share the port.
#
# This file is both the install configuration and the routing configuration: save it as /etc/traefik/traefik.yaml.

global:
  checkNewVersion: false
  sendAnonymousUsage: false

entryPoints:
  # Traefik listens before it has loaded its routes, and returns HTTP 404 meanwhile. gRPC clients see UNIMPLEMENTED, on which
  # subscribers stop permanently. This timeout closes those connections instead. Once the TCP router below is loaded, it passes
  # connections to the pubsub entry point without the timeout. Attach no other router here; TLS belongs on pubsub.
  clients:
    address: ":8085"
    transport:
      respondingTimeouts:
        readTimeout: 1ns
  pubsub:
    address: 127.0.0.1:8084
    asDefault: true
    proxyProtocol:
      trustedIPs: [127.0.0.1]
    http2:
      maxConcurrentStreams: 1000
    transport:
      respondingTimeouts:
        # When a node fails or ends a stream, Traefik keeps the stream open until the client sends on it or this time has passed
        # since it began. Keep it one second above the time in short-streams, because deliveries pause in between.
        readTimeout: 61s

providers:
  file:
    filename: /etc/traefik/traefik.yaml
    # A file is briefly empty while it is saved, and Traefik would return HTTP 404 if it loaded it then. Reload with SIGHUP.
    watch: false

tcp:
  routers:
    clients:
      entryPoints: [clients]
      rule: HostSNI(`*`)
      service: pubsub

  services:
    pubsub:
      loadBalancer:
        serversTransport: client-address
        servers:
          - address: 127.0.0.1:8084

  serversTransports:
    client-address:
      proxyProtocol:
        version: 2

http:
  routers:
    grpc:
      entryPoints: [pubsub]
      rule: HeaderRegexp(`Content-Type`, `^application/grpc`)
      priority: 2
      middlewares: [retryable-errors, short-streams]
      service: nodes
    rest:
      entryPoints: [pubsub]
      rule: PathPrefix(`/`)
      priority: 1
      service: nodes

  middlewares:
    # Traefik returns HTTP 500 if it loses a node before the response has begun. gRPC clients see UNKNOWN, on which Go
    # subscribers stop permanently. They retry after HTTP 503.
    retryable-errors:
      errors:
        status: ["500"]
        statusRewrites:
          "500": 503
        service: noop@internal
    # A healthy node ends each StreamingPull with UNAVAILABLE after this time, before readTimeout would reset it. The C# library
    # counts a reset, or an end within 45 seconds, as a failure.
    short-streams:
      headers:
        customRequestHeaders:
          x-landline-stream-close-seconds: "60"

  services:
    nodes:
      loadBalancer:
        # A Node.js worker keeps its limit only if its next stream reaches the same node, so the client's address is hashed. To
        # spread a client's requests over all nodes, remove this line, unless EXACTLY_ONCE_SCOPE is node.
        strategy: hrw
        serversTransport: nodes
        servers:
          - url: h2c://node-a:8085
          - url: h2c://node-b:8085
        healthCheck:
          mode: grpc
          interval: 1s
          timeout: 3s

  serversTransports:
    nodes:
      forwardingTimeouts:
        dialTimeout: 2s
        # Ends the requests to a node that is frozen or unreachable.
        readIdleTimeout: 5s
        pingTimeout: 5s
