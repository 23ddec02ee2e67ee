{{- if .Values.serviceAccount.create -}}
{{- $id := list . (include "postbox.mainComponent" .) -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "postbox.serviceAccountName" $id | quote }}
  namespace: {{ quote .Release.Namespace }}
  labels:
    {{- include "postbox.labels" $id | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
