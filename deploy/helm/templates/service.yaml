{{- include "landline.normalize" . -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "landline.fullname" . }}
  {{- /* Traefik reads the protocol of an Ingress's backend from the Service. */}}
  {{- $annotations := include "landline.transportAnnotations" . | fromJson }}
  {{- if .Values.ingress.enabled }}
  {{- $_ := set $annotations "traefik.ingress.kubernetes.io/service.serversscheme" (ternary "h2c" "https" (empty (include "landline.tls" .))) }}
  {{- end }}
  {{- include "landline.metadata" (dict "root" . "annotations" (mergeOverwrite $annotations (.Values.service.annotations | default dict))) | nindent 2 }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.clusterIP }}
  clusterIP: {{ quote . }}
  {{- end }}
  {{- if and (eq .Values.service.type "LoadBalancer") .Values.service.loadBalancerClass }}
  loadBalancerClass: {{ .Values.service.loadBalancerClass }}
  {{- end }}
  {{- if and (eq .Values.service.type "LoadBalancer") .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson .Values.service.loadBalancerSourceRanges }}
  {{- end }}
  {{- if and (ne .Values.service.type "ClusterIP") .Values.service.externalTrafficPolicy }}
  externalTrafficPolicy: {{ .Values.service.externalTrafficPolicy }}
  {{- end }}
  sessionAffinity: {{ .Values.service.sessionAffinity }}
  selector:
    {{- include "landline.selector" . | nindent 4 }}
  ports:
    - name: pubsub
      port: {{ .Values.service.port }}
      targetPort: pubsub
      {{- if and (ne .Values.service.type "ClusterIP") .Values.service.nodePort }}
      nodePort: {{ .Values.service.nodePort }}
      {{- end }}
      # Meshes and ingress controllers then speak HTTP/2 to the pods.
      appProtocol: {{ ternary "https" "kubernetes.io/h2c" (ne (include "landline.tls" .) "") }}
---
# A headless Service, for client-side load balancing and for the StatefulSet.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "landline.fullname" . }}-pods
  {{- $restored := and .Values.restore.archive (dict "landline/restored" (include "landline.restore" .)) }}
  {{- include "landline.metadata" (dict "root" . "labels" (dict "app.kubernetes.io/component" "pods") "annotations" $restored) | nindent 2 }}
spec:
  clusterIP: None
  selector:
    {{- include "landline.selector" . | nindent 4 }}
  ports:
    - name: pubsub
      port: {{ .Values.service.port }}
      targetPort: pubsub
      appProtocol: {{ ternary "https" "kubernetes.io/h2c" (ne (include "landline.tls" .) "") }}
    {{- if .Values.metrics.enabled }}
    - name: metrics
      port: {{ .Values.metrics.port }}
      targetPort: metrics
    {{- end }}
