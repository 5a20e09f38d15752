apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name | quote }}
spec:
  selector: {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - { name: client, port: 6379, targetPort: client }
    - { name: http, port: 7201, targetPort: http }
    - { name: sentinel, port: 26379, targetPort: sentinel }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-peers
  labels: {{- include "quorate.selector" . | nindent 4 }}
spec:
  clusterIP: None
  # Nodes become ready only after they reach each other.
  publishNotReadyAddresses: true
  selector: {{- include "quorate.selector" . | nindent 4 }}
  ports:
    - { name: peer, port: 7101 }
    - { name: http, port: 7201 }
{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name | quote }}
  labels: {{ toJson .Values.serviceMonitor.labels }}
spec:
  # The alert rules expect the job "quorate".
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  endpoints:
    - port: http
      basicAuth:
        username: { name: {{ .Release.Name }}-metrics, key: username }
        password: { name: {{ .Values.authSecret | quote }}, key: metrics-password }
      {{- with .Values.tlsSecret }}
      scheme: https
      tlsConfig:
        ca: { secret: { name: {{ quote . }}, key: ca.crt } }
        serverName: {{ $.Release.Name }}-0.{{ include "quorate.peerDomain" $ }}
      {{- end }}
---
# A ServiceMonitor can read the user's name only from a Secret.
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}-metrics
stringData: { username: metrics }
{{- end }}
