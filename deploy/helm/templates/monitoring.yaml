{{- $id := list . (include "postbox.mainComponent" .) -}}
{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "postbox.metadata" $id | nindent 2 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "postbox.selector" $id | nindent 6 }}
  endpoints:
    - port: http
      path: /metrics
      interval: {{ .Values.serviceMonitor.interval }}
      # The alerts tell outboxes apart by job. By default, releases with one name in two namespaces would share it.
      relabelings:
        - action: replace
          targetLabel: job
          replacement: {{ .Release.Namespace }}/{{ include "postbox.fullname" . }}
{{- end }}
{{- if .Values.prometheusRule.enabled }}
{{- /* alerts.yml is a link to deploy/alerts/postbox.yml. Helm does not expand the templates in its annotations. */}}
{{- $groups := (.Files.Get "alerts.yml" | fromYaml).groups }}
{{- if not $groups }}
  {{- fail "the chart's alerts.yml has no rules; hint: replace that link with a copy of deploy/alerts/postbox.yml" }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "postbox.metadata" $id | nindent 2 }}
    {{- with .Values.prometheusRule.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  groups:
    {{- toYaml $groups | nindent 4 }}
{{- end }}
