{{- if lt (int .Values.nodes) (int .Values.founders) }}
{{- fail "`nodes` must be at least `founders`" }}
{{- end }}
{{- if and (lt (int .Values.founders) 3) (gt (int .Values.nodes) (int .Values.founders)) }}
{{- fail "a cluster that grows needs at least 3 `founders`" }}
{{- end }}
{{- $nodes := list }}
{{- range until (int .Values.founders) }}
{{- $host := printf "%s-%d.%s" $.Release.Name . (include "quorate.peerDomain" $) }}
{{- $nodes = append $nodes (dict "id" (add1 .) "host" $host "client" 7001 "peer" 7101 "http" 7201 "sentinel" 7301) }}
{{- end }}
{{- $admin := dict "name" "admin" "password" (dict "file" "/run/quorate/auth/admin-password") "rules" "~* &* +@all" }}
{{- $metrics := dict "name" "metrics" "password" (dict "file" "/run/quorate/auth/metrics-password") "rules" "+info" }}
{{- $config := dict "cluster" .Release.Name "nodes" $nodes "bind" "0.0.0.0" "data" "/var/lib/quorate" }}
{{- $_ := set $config "users" (concat (list $admin $metrics) (.Values.config.users | default list)) }}
{{- $_ := set $config "secret" (dict "file" "/run/quorate/auth/peer-secret") }}
{{- if .Values.tlsSecret }}
{{- $_ := set $config "tls" (dict "ca" "/run/quorate/tls/ca.crt" "cert" "/run/quorate/tls/tls.crt" "key" "/run/quorate/tls/tls.key") }}
{{- end }}
{{- with .Values.archive }}
{{- if and .url (or .claim (not (regexMatch "^(s3|gs|az)://" .url))) }}
{{- fail "set either `archive.claim`, or `archive.url` to a URL of object storage" }}
{{- end }}
{{- if or .url .claim }}
{{- $_ := set $config "archive" (dict "url" (.url | default "/var/lib/archive/quorate") "retention" .retention "standby" .standby "delay" .delay) }}
{{- if .encrypted }}
{{- $_ := set $config.archive "key_file" "/run/quorate/auth/archive-key" }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name | quote }}
data:
  cluster.yaml: |
    {{- merge $config .Values.config | toYaml | nindent 4 }}
  {{- (.Files.Glob "files/*").AsConfig | nindent 2 }}
  {{- range $ordinal, $id := .Values.nodeIds }}
  id-{{ $ordinal }}: {{ int $id | quote }}
  {{- end }}
  {{- if .Values.formed }}
  formed: "true"
  {{- end }}
