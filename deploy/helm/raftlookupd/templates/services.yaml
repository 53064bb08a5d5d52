{{- $name := include "raftlookupd.fullname" . -}}
{{- $https := include "raftlookupd.httpsPort" . -}}
{{- $lookupd := .Values.nsqlookupd -}}
{{- $reserved := list "app.kubernetes.io/component" -}}
# Gives each member a name, for nsqds, nsqadmin and the members themselves.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "raftlookupd.labels" . | nindent 4 }}
    app.kubernetes.io/component: members
  {{- include "raftlookupd.extraMetadata" (dict "root" . "indent" 2 "reserved" $reserved "annotations" $lookupd.headlessServiceAnnotations) }}
spec:
  clusterIP: None
  # Members must find each other before they are ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "raftlookupd.selectorLabels" . | nindent 4 }}
  ports:
    - name: tcp
      port: 4160
      targetPort: tcp
    - name: http
      port: 4161
      targetPort: http
    - name: peer
      port: 4162
      targetPort: peer
    {{- if $https }}
    - name: https
      port: {{ $https }}
      targetPort: https
    {{- end }}
---
# One address for lookups, at any member that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-http
  labels:
    {{- include "raftlookupd.labels" . | nindent 4 }}
    app.kubernetes.io/component: lookups
  {{- include "raftlookupd.extraMetadata" (dict "root" . "indent" 2 "reserved" $reserved "annotations" $lookupd.serviceAnnotations) }}
spec:
  selector:
    {{- include "raftlookupd.selectorLabels" . | nindent 4 }}
  ports:
    - name: http
      port: 4161
      targetPort: http
    {{- if $https }}
    - name: https
      port: {{ $https }}
      targetPort: https
    {{- end }}
