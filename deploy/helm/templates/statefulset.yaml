{{- $scheme := ternary "HTTPS" "HTTP" (not (empty .Values.tlsSecret)) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name | quote }}
spec:
  serviceName: {{ .Release.Name }}-peers
  replicas: {{ .Values.nodes }}
  # No founder becomes ready before all of them run.
  podManagementPolicy: Parallel
  # A rollout would ignore the disruption budget.
  updateStrategy: { type: OnDelete }
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "quorate.selector" . | nindent 8 }}
    spec:
      {{- include "quorate.pod" . | nindent 6 }}
      serviceAccountName: {{ .Values.serviceAccountName | quote }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ .Values.zoneSpread }}
          labelSelector:
            matchLabels: {{- include "quorate.selector" . | nindent 14 }}
      {{- if .Values.oneNodePerMachine }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "quorate.selector" . | nindent 18 }}
      {{- end }}
      containers:
        - name: quorate
          {{- include "quorate.container" . | nindent 10 }}
          command: [sh, start.sh]
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - { name: PEER_DOMAIN, value: {{ include "quorate.peerDomain" . | quote }} }
            - { name: FOUNDERS, value: {{ .Values.founders | quote }} }
            # A restore inside the pod needs a temporary file, and the root file system is read-only.
            - { name: TMPDIR, value: /var/lib/quorate }
          {{- with .Values.archive.credentialsSecret }}
          envFrom: [{ secretRef: { name: {{ quote . }} } }]
          {{- end }}
          ports:
            - { name: client, containerPort: 7001 }
            - { name: peer, containerPort: 7101 }
            - { name: http, containerPort: 7201 }
            - { name: sentinel, containerPort: 7301 }
          # A node replies only after it has read its data directory.
          startupProbe:
            httpGet: { path: /livez, port: http, scheme: {{ $scheme }} }
            periodSeconds: 2
            failureThreshold: 900
          # A long command can delay the reply.
          livenessProbe:
            httpGet: { path: /livez, port: http, scheme: {{ $scheme }} }
            timeoutSeconds: 5
            failureThreshold: 8
          readinessProbe:
            httpGet: { path: /readyz, port: http, scheme: {{ $scheme }} }
            periodSeconds: 2
            timeoutSeconds: 2
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            {{- include "quorate.mounts" . | nindent 12 }}
            - { name: data, mountPath: /var/lib/quorate }
            {{- if .Values.archive.claim }}
            - { name: archive, mountPath: /var/lib/archive }
            {{- end }}
      volumes: {{- include "quorate.volumes" . | nindent 8 }}
        {{- with .Values.archive.claim }}
        - { name: archive, persistentVolumeClaim: { claimName: {{ quote . }} } }
        {{- end }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.storage.size | quote }} } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name | quote }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "quorate.selector" . | nindent 6 }}
