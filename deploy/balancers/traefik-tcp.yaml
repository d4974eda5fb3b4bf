# Traefik 3.6 or newer in front of several Landline nodes. gRPC, REST and TLS pass through unchanged.
#
# Traefik sends connections to the nodes in turn and cannot hash the client's address, so this file does not work with
# EXACTLY_ONCE_SCOPE=node. See docs/operating/sticky-routing.md.
#
# This file is both the install configuration and the routing configuration: save it as /etc/traefik/traefik.yaml.

global:
  checkNewVersion: false
  sendAnonymousUsage: false

entryPoints:
  # Traefik listens before it has loaded its routes, and returns HTTP 404 meanwhile. gRPC clients see UNIMPLEMENTED, on which
  # subscribers stop permanently. This timeout closes those connections instead. It does not apply once the router below is
  # loaded. Attach no other router here: with a TLS router, the timeout would close every connection.
  clients:
    address: ":8085"
    transport:
      respondingTimeouts:
        readTimeout: 1ns

providers:
  file:
    filename: /etc/traefik/traefik.yaml
    # A file is briefly empty while it is saved, and Traefik would reject connections if it loaded it then. Reload with SIGHUP.
    watch: false

tcp:
  routers:
    clients:
      entryPoints: [clients]
      rule: HostSNI(`*`)
      service: nodes

  services:
    nodes:
      loadBalancer:
        serversTransport: nodes
        servers:
          - address: node-a:8085
          - address: node-b:8085
        # A node that fails this check on its admin port gets no new connections. Traefik leaves its existing ones open.
        healthCheck:
          port: 9090
          send: "GET /readyz HTTP/1.0\r\n\r\n"
          expect: HTTP/1.0 200
          interval: 1s
          timeout: 3s

  serversTransports:
    nodes:
      dialTimeout: 2s
