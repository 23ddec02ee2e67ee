{{- /* The relays or receivers. */ -}}
{{- include "postbox.check" . -}}
{{- $component := include "postbox.mainComponent" . -}}
{{- $id := list . $component -}}
{{- $env := dict "POSTBOX__HTTP__LISTEN" (printf "%s:7678" .Values.listenAddress) "POSTBOX__RELAY__DRAIN_TIMEOUT" (printf "%ds" (int .Values.drainSeconds)) -}}
{{- $pod := dict "root" . "component" $component "env" $env "resources" .Values.resources -}}
{{ include "postbox.configuration" $id }}
{{- if .Values.schedule }}
{{- range $name, $consumer := (fromToml .Values.config).receive }}
  {{- if ne (toString $consumer.from | lower) "queue" }}
    {{- fail (printf "a scheduled relay runs no receiver for consumer %s; hint: remove schedule, or move the consumer to another release" $name) }}
  {{- end }}
{{- end }}
{{- if .Values.serviceMonitor.enabled }}
  {{- fail "a scheduled relay serves no metrics; hint: remove schedule or serviceMonitor.enabled" }}
{{- end }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "postbox.metadata" $id | nindent 2 }}
spec:
  schedule: {{ quote .Values.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # The next run is the retry.
      backoffLimit: 0
      template:
        {{- include "postbox.pod" (set $pod "args" (list "relay" "--once" "--ignore-old-dead")) | nindent 8 }}
{{- else }}
{{- $_ := set $pod "args" (list (ternary "relay" "receive" (eq $component "relay"))) }}
{{- /* Liveness must not use /readyz: a restart does not fix an unavailable database or broker. */}}
{{- $_ := set $pod "server" (dict "port" 7678 "live" "/livez" "ready" "/readyz") }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "postbox.metadata" $id | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  strategy:
    rollingUpdate: { maxUnavailable: 0, maxSurge: 1 }
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "postbox.selector" $id | nindent 6 }}
  template:
    {{- include "postbox.pod" $pod | nindent 4 }}
---
# For Prometheus, which must also reach a pod that is not ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "postbox.metadata" $id | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "postbox.selector" $id | nindent 4 }}
  ports:
    - { name: http, port: 7678, targetPort: http }
{{- if .Values.podDisruptionBudget.enabled }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "postbox.metadata" $id | nindent 2 }}
spec:
  maxUnavailable: {{ .Values.podDisruptionBudget.maxUnavailable }}
  # A broker outage makes the pods unready, and must not block the draining of a node.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "postbox.selector" $id | nindent 6 }}
{{- end }}
{{- end }}
