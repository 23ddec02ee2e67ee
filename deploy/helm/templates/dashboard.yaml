{{- if .Values.dashboard.enabled -}}
{{- $id := list . "dashboard" -}}
{{- $dashboard := .Values.dashboard -}}
{{- if not (or $dashboard.token $dashboard.readToken) -}}
  {{- fail "the dashboard has no token, and the whole cluster can reach it; hint: store the output of `openssl rand -hex 24` in a Secret, and set dashboard.token.secretName and dashboard.token.key" -}}
{{- end -}}
{{- range $name, $token := pick $dashboard "token" "readToken" -}}
  {{- if and $token.value (not (regexMatch `^[!-~]{16,}$` (toString $token.value))) -}}
    {{- fail (printf "dashboard.%s must have at least 16 ASCII characters and no space; hint: generate one with `openssl rand -hex 24`" $name) -}}
  {{- end -}}
{{- end -}}
{{- $name := include "postbox.name" $id -}}
{{- $qualified := printf "%s.%s" $name .Release.Namespace -}}
{{- $hosts := concat (list $name $qualified (print $qualified ".svc") (print $qualified ".svc.cluster.local")) ($dashboard.hosts | default list) -}}
{{- $env := dict "POSTBOX__DASHBOARD__LISTEN" (printf "%s:7677" .Values.listenAddress) "POSTBOX__DASHBOARD__HOSTS" (toJson $hosts) -}}
{{- $_ := set $env "POSTBOX__DASHBOARD__PAYLOADS" $dashboard.payloads -}}
{{- $_ := set $env "POSTBOX__DASHBOARD__QUERY_TIMEOUT" $dashboard.queryTimeout -}}
{{- /* The start page needs neither a token nor the database. */ -}}
{{- $server := dict "port" 7677 "live" "/" "ready" "/" -}}
{{ include "postbox.configuration" $id }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "postbox.metadata" $id | nindent 2 }}
spec:
  # The charts' samples and the running operation are in the process's memory.
  replicas: 1
  selector:
    matchLabels:
      {{- include "postbox.selector" $id | nindent 6 }}
  template:
    {{- $pod := dict "root" . "component" "dashboard" "args" (list "dashboard") "env" $env "server" $server "resources" $dashboard.resources }}
    {{- include "postbox.pod" $pod | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "postbox.metadata" $id | nindent 2 }}
spec:
  selector:
    {{- include "postbox.selector" $id | nindent 4 }}
  ports:
    - { name: http, port: 7677, targetPort: http }
{{- end }}
