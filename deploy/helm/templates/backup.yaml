{{- if .Values.backup.schedule }}
{{- if lt (int .Values.backup.keep) 1 }}
{{- fail "`backup.keep` must be at least 1" }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # A stuck job would block all later ones.
      activeDeadlineSeconds: {{ int .Values.backup.timeoutSeconds }}
      template:
        spec:
          {{- include "quorate.pod" . | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "quorate.container" . | nindent 14 }}
              command: [sh, backup.sh]
              env:
                - { name: BACKUPS, value: /var/lib/backups }
                - { name: KEEP, value: {{ .Values.backup.keep | quote }} }
              resources: {{ toJson .Values.backup.resources }}
              volumeMounts:
                {{- include "quorate.mounts" . | nindent 16 }}
                - { name: backups, mountPath: /var/lib/backups }
          volumes:
            {{- include "quorate.volumes" . | nindent 12 }}
            - name: backups
              persistentVolumeClaim:
                claimName: {{ required "set `backup.claim` to the name of a volume claim" .Values.backup.claim | quote }}
{{- end }}
