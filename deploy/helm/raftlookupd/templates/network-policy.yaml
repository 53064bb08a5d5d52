{{- if .Values.nsqlookupd.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "raftlookupd.fullname" . }}
  labels:
    {{- include "raftlookupd.labels" . | nindent 4 }}
  {{- include "raftlookupd.extraMetadata" (dict "root" . "indent" 2) }}
spec:
  podSelector:
    matchLabels:
      {{- include "raftlookupd.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: tcp
        - port: http
        {{- if include "raftlookupd.httpsPort" . }}
        - port: https
        {{- end }}
    - from:
        - podSelector:
            matchLabels:
              {{- include "raftlookupd.selectorLabels" . | nindent 14 }}
      ports:
        - port: peer
    {{- with .Values.nsqlookupd.networkPolicy.extraIngress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
