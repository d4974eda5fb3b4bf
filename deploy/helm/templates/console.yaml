{{- include "landline.normalize" . -}}
{{- if .Values.console.service.enabled -}}
{{- $console := .Values.console -}}
{{- $name := printf "%s-console" (include "landline.fullname" .) -}}
{{- $host := include "landline.consoleHost" . -}}
{{- $scheme := ternary "http" "https" (empty (include "landline.adminTls" .)) -}}
# Separate from the API's Service, which may be a load balancer and has annotations for gRPC.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  {{- $transport := and .Values.metrics.tls (include "landline.transportAnnotations" . | fromJson) }}
  {{- include "landline.metadata" (dict "root" . "annotations" $transport) | nindent 2 }}
spec:
  selector:
    {{- include "landline.selector" . | nindent 4 }}
  ports:
    {{- /* Traefik chooses the protocol of an Ingress's backend by this name. */}}
    - name: {{ $scheme }}
      port: {{ $console.service.port }}
      targetPort: console
      appProtocol: {{ $scheme }}
{{- if $console.httpRoute.enabled }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: {{ $name }}
  {{- include "landline.metadata" (dict "root" . "annotations" $console.httpRoute.annotations) | nindent 2 }}
spec:
  parentRefs:
    {{- toYaml $console.httpRoute.parentRefs | nindent 4 }}
  hostnames: [{{ $host | quote }}]
  rules:
    - backendRefs:
        - name: {{ $name }}
          port: {{ $console.service.port }}
      {{- with $console.httpRoute.timeouts }}
      timeouts: {{ toJson . }}
      {{- end }}
{{- end }}
{{- if $console.ingress.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
  {{- $annotations := dict "nginx.ingress.kubernetes.io/backend-protocol" (upper $scheme) }}
  {{- include "landline.metadata" (dict "root" . "annotations" (mergeOverwrite $annotations $console.ingress.annotations)) | nindent 2 }}
spec:
  {{- with $console.ingress.className }}
  ingressClassName: {{ . | quote }}
  {{- end }}
  {{- with $console.ingress.tlsSecretName }}
  tls:
    - secretName: {{ . | quote }}
      hosts: [{{ $host | quote }}]
  {{- end }}
  rules:
    - host: {{ $host | quote }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: {{ $name }}
                port: {name: {{ $scheme }}}
{{- end }}
{{- end }}
