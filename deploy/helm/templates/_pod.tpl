{{- define "landline.pod" -}}
{{- $reloaded := include "landline.reloadedSecrets" . | fromJson -}}
{{- $signing := include "landline.signingSecret" . | fromJson -}}
metadata:
  {{- /* Changed settings roll the pods, but the end of a restore must not. */}}
  {{- $root := set (omit .) "WithoutWave" true }}
  {{- $annotations := dict "checksum/settings" (include (print $.Template.BasePath "/configmap.yaml") $root | sha256sum) }}
  {{- $annotations = mergeOverwrite $annotations (.Values.podAnnotations | default dict) }}
  {{- include "landline.metadata" (dict "root" $root "labels" .Values.podLabels "annotations" $annotations) | nindent 2 }}
spec:
  serviceAccountName: {{ include "landline.serviceAccount" . }}
  automountServiceAccountToken: {{ .Values.serviceAccount.automountToken | default false }}
  enableServiceLinks: false
  {{- with .Values.image.pullSecrets }}
  imagePullSecrets:
    {{- range . }}
    - name: {{ . | quote }}
    {{- end }}
  {{- end }}
  {{- with .Values.priorityClassName }}
  priorityClassName: {{ . | quote }}
  {{- end }}
  securityContext:
    {{- toYaml .Values.podSecurityContext | nindent 4 }}
  # A node drains on SIGTERM and reports that in its health check, so it needs no preStop hook.
  terminationGracePeriodSeconds: {{ add .Values.drain.delaySeconds .Values.drain.seconds .Values.drain.marginSeconds }}
  {{- with .Values.initContainers }}
  initContainers:
    {{- include "landline.containers" (list $ .) | nindent 4 }}
  {{- end }}
  containers:
    - name: landline
      image: {{ include "landline.image" . }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      args: [serve]
      securityContext:
        {{- toYaml .Values.securityContext | nindent 8 }}
      ports:
        - name: pubsub
          containerPort: 8085
        {{- if .Values.metrics.enabled }}
        - name: metrics
          containerPort: {{ .Values.metrics.port }}
        {{- end }}
        {{- if .Values.console.service.enabled }}
        - name: console
          containerPort: {{ .Values.console.service.port }}
        {{- end }}
      envFrom:
        - configMapRef:
            name: {{ include "landline.fullname" . }}
      env:
        - name: CONNECTORS_GCP_NODE_ID
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        {{- with include "landline.brokerEnv" . | trim }}
        {{- . | nindent 8 }}
        {{- end }}
        {{- /* Not in the ConfigMap, which a pod of the previous release reads if it restarts during a rollout. */}}
        {{- with .Values.settings.DURABILITY_DECLARATIONS }}
        - name: CONNECTORS_GCP_DURABILITY_DECLARATIONS
          value: {{ quote . }}
        {{- end }}
        {{- if include "landline.moving" . }}
        - name: CONNECTORS_GCP_MOVE_FROM
          value: {{ include "landline.moveFrom" . }}
        {{- end }}
        {{- if and .Values.otlp.endpoint .Values.otlp.headersSecret.name }}
        - name: CONNECTORS_GCP_OTLP_HEADERS
          valueFrom:
            secretKeyRef:
              name: {{ .Values.otlp.headersSecret.name | quote }}
              key: {{ .Values.otlp.headersSecret.key | quote }}
        {{- end }}
        {{- range $setting, $_ := $reloaded }}
        - name: LANDLINE_{{ $setting }}_FILE
          value: /etc/landline-reloaded/{{ $setting }}
        {{- end }}
        {{- if $signing }}
        - name: LANDLINE_SIGNING_SECRET_FILE
          value: /etc/landline-signing/signing-secret.key
        {{- end }}
        {{- range $key, $from := .Values.secretSettings }}
        - name: CONNECTORS_GCP_{{ $key }}
          valueFrom:
            secretKeyRef:
              name: {{ $from.name | quote }}
              key: {{ $from.key | quote }}
        {{- end }}
        {{- with .Values.extraEnv }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      startupProbe:
        {{- include "landline.alive" . | nindent 8 }}
        {{- toYaml .Values.probes.startup | nindent 8 }}
      readinessProbe:
        {{- include "landline.ready" . | nindent 8 }}
        {{- toYaml .Values.probes.readiness | nindent 8 }}
      livenessProbe:
        {{- include "landline.alive" . | nindent 8 }}
        {{- toYaml .Values.probes.liveness | nindent 8 }}
      resources:
        {{- toYaml .Values.resources | nindent 8 }}
      volumeMounts:
        {{- if eq .Values.mode "embedded" }}
        - name: data
          mountPath: /data
        {{- end }}
        {{- if $reloaded }}
        - name: reloaded-secrets
          mountPath: /etc/landline-reloaded
          readOnly: true
        {{- end }}
        {{- if .Values.preload }}
        - name: preload
          mountPath: /etc/landline
          readOnly: true
        {{- end }}
        {{- if .Values.tls.secretName }}
        - name: tls
          mountPath: /etc/landline-tls
          readOnly: true
        {{- end }}
        {{- if and .Values.tls.secretName .Values.tls.clientCaSecretName }}
        - name: tls-clients
          mountPath: /etc/landline-tls-clients
          readOnly: true
        {{- end }}
        {{- if and .Values.otlp.endpoint .Values.otlp.caSecret.name }}
        - name: otlp-ca
          mountPath: /etc/landline-otlp
          readOnly: true
        {{- end }}
        {{- if .Values.console.passwordSecret.name }}
        # Mounted as a directory, because a subPath mount does not receive updates.
        - name: console
          mountPath: /etc/landline-console
          readOnly: true
        {{- end }}
        {{- if .Values.console.oidc.credentialsSecret.name }}
        - name: console-oidc
          mountPath: /etc/landline-console-oidc
          readOnly: true
        {{- end }}
        {{- if .Values.auth.policy }}
        - name: auth-policy
          mountPath: /etc/landline-auth-policy
          readOnly: true
        {{- end }}
        {{- if .Values.auth.keysSecret.name }}
        - name: auth-keys
          mountPath: /etc/landline-auth-keys
          readOnly: true
        {{- end }}
        {{- if $signing }}
        - name: signing-secret
          mountPath: /etc/landline-signing
          readOnly: true
        {{- end }}
        {{- if .Values.encryption.keysSecret.name }}
        - name: encryption-keys
          mountPath: /etc/landline-encryption
          readOnly: true
        {{- end }}
        {{- if include "landline.exports" . }}
        - name: exports
          mountPath: /etc/landline-exports
          readOnly: true
        {{- end }}
        {{- range $index, $name := .Values.exports.secrets }}
        - name: exports-secret-{{ $index }}
          mountPath: /etc/landline-secrets/{{ $name }}
          readOnly: true
        {{- end }}
        {{- if .Values.exports.existingClaim }}
        - name: exports-data
          mountPath: /var/exports
        {{- end }}
        {{- with .Values.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    {{- with .Values.extraContainers }}
    {{- include "landline.containers" (list $ .) | nindent 4 }}
    {{- end }}
  {{- with include "landline.volumes" . | trim }}
  volumes:
    {{- . | nindent 4 }}
  {{- end }}
  {{- with .Values.nodeSelector }}
  nodeSelector:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.tolerations }}
  tolerations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- with .Values.affinity }}
  affinity:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- if .Values.topologySpreadConstraints }}
  topologySpreadConstraints:
    {{- toYaml .Values.topologySpreadConstraints | nindent 4 }}
  {{- else if ne .Values.mode "embedded" }}
  topologySpreadConstraints:
    - maxSkew: 1
      topologyKey: kubernetes.io/hostname
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels:
          {{- include "landline.selector" . | nindent 10 }}
  {{- end }}
{{- end -}}

{{- /* Takes (list ROOT CONTAINERS). A container without a security context gets the node's, which Pod Security admits. */ -}}
{{- define "landline.containers" -}}
{{- $containers := list -}}
{{- range last . -}}
  {{- $default := ternary dict (pick (first $).Values "securityContext") (hasKey . "securityContext") -}}
  {{- $containers = append $containers (merge (deepCopy .) $default) -}}
{{- end -}}
{{- toYaml $containers -}}
{{- end -}}

{{- define "landline.volumes" -}}
{{- if and (eq .Values.mode "embedded") .Values.persistence.existingClaim }}
- name: data
  persistentVolumeClaim:
    claimName: {{ .Values.persistence.existingClaim | quote }}
{{- end }}
{{- with include "landline.reloadedSecrets" . | fromJson }}
- name: reloaded-secrets
  projected:
    sources:
      {{- range $setting, $secret := . }}
      - secret:
          name: {{ $secret.name | quote }}
          items:
            - {key: {{ $secret.key | quote }}, path: {{ $setting }}}
      {{- end }}
{{- end }}
{{- if .Values.auth.policy }}
- name: auth-policy
  configMap:
    name: {{ include "landline.fullname" . }}-policy
{{- end }}
{{- if .Values.auth.keysSecret.name }}
- name: auth-keys
  secret:
    secretName: {{ .Values.auth.keysSecret.name | quote }}
    items:
      - {key: {{ .Values.auth.keysSecret.key | quote }}, path: keys.json}
{{- end }}
{{- with include "landline.signingSecret" . | fromJson }}
- name: signing-secret
  secret:
    secretName: {{ .name | quote }}
    items:
      - {key: {{ .key | quote }}, path: signing-secret.key}
{{- end }}
{{- if .Values.encryption.keysSecret.name }}
- name: encryption-keys
  secret:
    secretName: {{ .Values.encryption.keysSecret.name | quote }}
    defaultMode: 288
    items:
      - {key: {{ .Values.encryption.keysSecret.key | quote }}, path: encryption-keys.yaml}
{{- end }}
{{- if .Values.tls.secretName }}
# Readable for the pod's group.
- name: tls
  secret:
    secretName: {{ .Values.tls.secretName | quote }}
    defaultMode: 288
{{- end }}
{{- if and .Values.tls.secretName .Values.tls.clientCaSecretName }}
- name: tls-clients
  secret:
    secretName: {{ .Values.tls.clientCaSecretName | quote }}
    items:
      - {key: ca.crt, path: ca.crt}
{{- end }}
{{- if and .Values.otlp.endpoint .Values.otlp.caSecret.name }}
- name: otlp-ca
  secret:
    secretName: {{ .Values.otlp.caSecret.name | quote }}
    items:
      - {key: {{ .Values.otlp.caSecret.key | quote }}, path: ca.crt}
{{- end }}
{{- if .Values.preload }}
- name: preload
  configMap:
    name: {{ include "landline.fullname" . }}-preload
{{- end }}
{{- if .Values.console.passwordSecret.name }}
- name: console
  secret:
    secretName: {{ .Values.console.passwordSecret.name | quote }}
    items:
      - key: {{ .Values.console.passwordSecret.key | quote }}
        path: {{ .Values.console.passwordSecret.key | quote }}
{{- end }}
{{- if .Values.console.oidc.credentialsSecret.name }}
- name: console-oidc
  secret:
    secretName: {{ .Values.console.oidc.credentialsSecret.name | quote }}
    items:
      - {key: {{ .Values.console.oidc.credentialsSecret.key | quote }}, path: client-secret}
{{- end }}
{{- if include "landline.exports" . }}
- name: exports
  configMap:
    name: {{ include "landline.fullname" . }}-exports
{{- end }}
{{- range $index, $name := .Values.exports.secrets }}
- name: exports-secret-{{ $index }}
  secret:
    secretName: {{ $name | quote }}
{{- end }}
{{- with .Values.exports.existingClaim }}
- name: exports-data
  persistentVolumeClaim:
    claimName: {{ . | quote }}
{{- end }}
{{- with .Values.extraVolumes }}
{{- toYaml . | nindent 0 }}
{{- end }}
{{- end -}}

{{- /* The variables that take BROKER_URL from a Secret. */ -}}
{{- define "landline.brokerEnv" -}}
{{- if and (eq .Values.mode "redis") .Values.redis.urlSecret.name }}
- name: CONNECTORS_GCP_BROKER_URL
  valueFrom:
    secretKeyRef:
      name: {{ .Values.redis.urlSecret.name | quote }}
      key: {{ .Values.redis.urlSecret.key | quote }}
{{- end }}
{{- if eq .Values.mode "postgres" }}
{{- $url := "$(POSTGRES_URL)" }}
{{- range $name, $value := .Values.postgres.parameters }}
{{- $url = printf "%s%s%s=%s" $url (ternary "&" "?" (contains "?" $url)) $name (urlquery $value | replace "+" "%20") }}
{{- end }}
- name: POSTGRES_URL
  valueFrom:
    secretKeyRef:
      name: {{ .Values.postgres.urlSecret.name | quote }}
      key: {{ .Values.postgres.urlSecret.key | quote }}
- name: CONNECTORS_GCP_BROKER_URL
  value: {{ $url | quote }}
{{- end }}
{{- end -}}

{{- /*
The Secrets that a node gets both as a variable and as a file, which it reloads. Prints JSON, by the name of the setting.
The file is named in LANDLINE_SETTING_FILE, because an older image would reject an unknown CONNECTORS_GCP_ variable.
*/ -}}
{{- define "landline.reloadedSecrets" -}}
{{- $secrets := pick (.Values.secretSettings | default dict) "OTLP_HEADERS" -}}
{{- if ne .Values.mode "embedded" }}{{ $_ := set $secrets "BROKER_URL" (get .Values .Values.mode).urlSecret }}{{ end -}}
{{- if .Values.otlp.endpoint }}{{ $_ := set $secrets "OTLP_HEADERS" .Values.otlp.headersSecret }}{{ end -}}
{{- range .Values.extraEnv -}}
  {{- if hasPrefix "CONNECTORS_GCP_" .name }}{{ $_ := unset $secrets (trimPrefix "CONNECTORS_GCP_" .name) }}{{ end -}}
{{- end -}}
{{- range $setting, $secret := $secrets -}}
  {{- if or (not $secret.name) (include "landline.keyword" (list $ (print $setting "_FILE"))) }}{{ $_ := unset $secrets $setting }}{{ end -}}
{{- end -}}
{{- toJson $secrets -}}
{{- end -}}
