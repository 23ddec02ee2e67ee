{{- if .Values.migration.enabled -}}
{{- $id := list . "migrate" -}}
{{- $migration := .Values.migration -}}
{{- $account := include "postbox.serviceAccountName" $id -}}
{{- if and (eq $account (include "postbox.serviceAccountName" (list . "relay"))) (or $migration.serviceAccount.create .Values.serviceAccount.create) -}}
  {{- fail (printf "the migration cannot share the ServiceAccount %s if the chart creates it; hint: use two names, or create the account yourself and set both create values to false" $account) -}}
{{- end -}}
{{ include "postbox.configuration" $id }}
{{- if $migration.serviceAccount.create }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ quote $account }}
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "postbox.labels" $id | nindent 4 }}
  annotations:
    {{- include "postbox.hook" -1 | nindent 4 }}
    {{- with $migration.serviceAccount.annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
automountServiceAccountToken: false
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "postbox.metadata" $id | nindent 2 }}
  annotations:
    {{- include "postbox.hook" 0 | nindent 4 }}
spec:
  backoffLimit: 3
  template:
    {{- $args := prepend ($migration.parts | default list) "migrate" }}
    {{- $pod := dict "root" . "component" "migrate" "args" $args "resources" $migration.resources "annotations" $migration.podAnnotations }}
    {{- include "postbox.pod" $pod | nindent 4 }}
{{- end }}
