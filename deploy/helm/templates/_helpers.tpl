{{- define "quorate.selector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: node
{{- end }}

{{/* The domain under which each pod has a stable name. */}}
{{- define "quorate.peerDomain" -}}
{{ .Release.Name }}-peers.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The settings that confine a pod. */}}
{{- define "quorate.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 7001
  runAsGroup: 7001
  fsGroup: 7001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "quorate.container" -}}
image: {{ required "set `image` to a build of deploy/Containerfile" .Values.image | quote }}
workingDir: /run/quorate/config
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{- define "quorate.mounts" -}}
- { name: config, mountPath: /run/quorate/config, readOnly: true }
- { name: auth, mountPath: /run/quorate/auth, readOnly: true }
{{- if .Values.tlsSecret }}
- { name: tls, mountPath: /run/quorate/tls, readOnly: true }
{{- end }}
{{- end }}

{{- define "quorate.volumes" -}}
- name: config
  configMap: { name: {{ .Release.Name | quote }} }
- name: auth
  secret:
    secretName: {{ required "set `authSecret` to the name of a Secret" .Values.authSecret | quote }}
    defaultMode: 0440
{{- if .Values.tlsSecret }}
- name: tls
  secret: { secretName: {{ .Values.tlsSecret | quote }}, defaultMode: 0440 }
{{- end }}
{{- end }}
