{{- /*
A reference to a Secret is a name or a map. Its default is only here, because Helm warns if a value has another type than in
values.yaml. The empty values replace those that Helm has removed because their value is null, as in a bare `restore:`.
*/ -}}
{{- define "landline.defaults" -}}
settings: {}
redis: {urlSecret: {name: "", key: url}}
console:
  passwordSecret: {name: "", key: password}
  oidc: {credentialsSecret: {name: "", key: client-secret}}
  url: ""
  service: {}
  httpRoute: {}
  ingress: {annotations: {}}
otlp: {headersSecret: {name: "", key: headers}, caSecret: {name: "", key: ca.crt}}
postgres: {urlSecret: {name: "", key: uri}, parameters: {}}
auth: {keysSecret: {name: "", key: keys.json}, signingSecret: {name: "", key: signing-secret.key}, policy: {}}
encryption: {keysSecret: {name: "", key: encryption-keys.yaml}}
ingress: {annotations: {}}
grpcRoute: {annotations: {}}
backup: {caSecret: {name: "", key: ca.crt}, s3: {}, persistence: {}, podAnnotations: {}}
restore: {identitySecret: {name: "", key: identity}}
scheduler: {keySecret: {name: "", key: key.json}, caSecret: {name: "", key: ca.crt}, jobs: {}, podAnnotations: {}}
exports: {buckets: {}, datasets: {}}
test: {}
{{- end -}}

{{- /* `helm upgrade --reuse-values` replaces values.yaml with that of the installed chart. Test for the newest default that is not empty. */ -}}
{{- define "landline.checkDefaults" -}}
{{- if or (not .Values.stickyRouting) (and (.Values.backup).schedule (not .Values.backup.maxAgeHours)) -}}
  {{- fail "the values lack this chart's defaults, such as stickyRouting or backup.maxAgeHours. Remove a null for either. To upgrade from an older chart, use --reset-then-reuse-values instead of --reuse-values." -}}
{{- end -}}
{{- end -}}

{{- /* Takes (list VALUES DEFAULTS). Unlike `merge`, it keeps a value that is false, zero or empty. A string in place of a map is a Secret's name. */ -}}
{{- define "landline.fill" -}}
{{- $values := first . -}}
{{- range $key, $default := last . -}}
  {{- if kindIs "invalid" (index $values $key) -}}
    {{- $_ := set $values $key $default -}}
  {{- else if kindIs "map" $default -}}
    {{- if kindIs "string" (get $values $key) }}{{ $_ := set $values $key (dict "name" (get $values $key)) }}{{ end -}}
    {{- include "landline.fill" (list (get $values $key) $default) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{- /* Helm reads every number as a float, and `toString` would print a large one with an exponent. */ -}}
{{- define "landline.scalar" -}}
{{- if kindIs "string" . }}{{ . }}{{ else }}{{ toJson . }}{{ end -}}
{{- end -}}

{{- /* Completes .Values in place and converts settings to strings. YAML 1.1 reads an unquoted `off` as false. */ -}}
{{- define "landline.normalize" -}}
{{- include "landline.checkDefaults" . -}}
{{- include "landline.fill" (list .Values (include "landline.defaults" . | fromYaml)) -}}
{{- include "landline.fill" (list .Values.drain (dict "delaySeconds" (ternary 0 5 (eq .Values.mode "embedded")))) -}}
{{- /* A release that sets one of the two factors relies on the other's original default for its time limit. */ -}}
{{- $startup := dict "periodSeconds" 1 "failureThreshold" 600 -}}
{{- if or (.Values.probes.startup).periodSeconds (.Values.probes.startup).failureThreshold -}}
  {{- $startup = dict "periodSeconds" 5 "failureThreshold" 120 -}}
{{- end -}}
{{- include "landline.fill" (list .Values.probes (dict "startup" $startup)) -}}
{{- $allowed := .Files.Get "files/settings.yaml" | fromYaml -}}
{{- range $key, $value := .Values.settings -}}
  {{- $text := include "landline.scalar" $value -}}
  {{- $off := and (eq $text "false") (hasPrefix "off," (get $allowed $key)) -}}
  {{- $_ := set $.Values.settings $key (ternary "off" $text $off) -}}
{{- end -}}
{{- if kindIs "bool" .Values.tls.clientAuth }}{{ $_ := set .Values.tls "clientAuth" "off" }}{{ end -}}
{{- if kindIs "bool" .Values.otlp.traces }}{{ $_ := set .Values.otlp "traces" "off" }}{{ end -}}
{{- end -}}

{{- /* Takes (list ROOT NAME). Returns a keyword setting in lowercase, or "unknown" if it comes from a Secret. */ -}}
{{- define "landline.keyword" -}}
{{- $values := (first .).Values -}}
{{- $name := last . -}}
{{- $value := ternary "unknown" (get $values.settings $name) (hasKey $values.secretSettings $name) -}}
{{- range $values.extraEnv -}}
  {{- if eq .name (print "CONNECTORS_GCP_" $name) }}{{ $value = .value | default "unknown" }}{{ end -}}
{{- end -}}
{{- $value | toString | trim | trimAll "\"'" | lower -}}
{{- end -}}
