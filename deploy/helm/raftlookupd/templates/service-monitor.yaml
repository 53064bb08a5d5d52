{{- with .Values.metrics.serviceMonitor }}
{{- if .enabled }}
{{- $name := include "raftlookupd.fullname" $ }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .namespace | default $.Release.Namespace }}
  labels:
    {{- include "raftlookupd.labels" $ | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- include "raftlookupd.extraMetadata" (dict "root" $ "indent" 2 "reserved" (keys (.labels | default dict))) }}
spec:
  namespaceSelector:
    matchNames: [{{ $.Release.Namespace }}]
  selector:
    matchLabels:
      {{- include "raftlookupd.selectorLabels" $ | nindent 6 }}
      app.kubernetes.io/component: members
  endpoints:
    - port: http
      interval: {{ .interval }}
      {{- with .scrapeTimeout }}
      scrapeTimeout: {{ . }}
      {{- end }}
      {{- with .tokenSecret }}
      authorization:
        credentials:
          name: {{ . | quote }}
          key: token
      {{- end }}
      honorLabels: {{ .honorLabels }}
      relabelings:
        # The alerts expect one job for each cluster, whose name begins with raftlookupd.
        - targetLabel: job
          replacement: raftlookupd-{{ $.Release.Namespace }}-{{ $name }}
        {{- with .relabelings }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .metricRelabelings }}
      metricRelabelings:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
{{- end }}
