# Istio in front of the Service. This file has never been run. See docs/operating/load-balancers.md.
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata:
  name: landline
spec:
  host: landline.default.svc.cluster.local
  trafficPolicy:
    connectionPool:
      http:
        h2UpgradePolicy: UPGRADE
        idleTimeout: 1h
        # Ends the requests to a node that is unreachable. Add it if your version of Istio has the field, as 1.32 does.
        # http2KeepAlive: {interval: 5s, timeout: 5s}
    # A Node.js worker keeps its limit only if its next stream reaches the same node. To spread a client's requests over all
    # nodes, remove loadBalancer, unless EXACTLY_ONCE_SCOPE is node.
    loadBalancer:
      consistentHash:
        useSourceIp: true
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata:
  name: landline
spec:
  hosts: [landline.default.svc.cluster.local]
  http:
    # Set no timeout, which would end streams. A route has none by default, and Istio rejects a duration of zero.
    - route:
        - destination: {host: landline.default.svc.cluster.local, port: {number: 8085}}
      # By default, Istio also retries UNAVAILABLE on another node, which rejects the ack with EXACTLY_ONCE_SCOPE=node.
      retries: {attempts: 2, retryOn: "connect-failure,refused-stream"}
