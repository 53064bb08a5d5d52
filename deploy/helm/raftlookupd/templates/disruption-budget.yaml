{{- if .Values.nsqlookupd.podDisruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "raftlookupd.fullname" . }}
  labels:
    {{- include "raftlookupd.labels" . | nindent 4 }}
  {{- include "raftlookupd.extraMetadata" (dict "root" . "indent" 2) }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "raftlookupd.selectorLabels" . | nindent 6 }}
{{- end }}
