{{- $lookupd := .Values.nsqlookupd -}}
{{- $name := include "raftlookupd.fullname" . -}}
{{- if kindIs "map" $lookupd.topics }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-topics
  labels:
    {{- include "raftlookupd.labels" . | nindent 4 }}
  {{- include "raftlookupd.extraMetadata" (dict "root" . "indent" 2) }}
data:
  topics.json: {{ dict "set" .Release.Name "topics" $lookupd.topics | toJson | quote }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-topics
  labels:
    {{- include "raftlookupd.labels" . | nindent 4 }}
  {{- $hook := dict "helm.sh/hook" "post-install,post-upgrade,post-rollback" }}
  {{- $_ := set $hook "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
  {{- include "raftlookupd.extraMetadata" (dict "root" . "indent" 2 "annotations" $hook) }}
spec:
  backoffLimit: 3
  template:
    metadata:
      labels:
        # Not those of the members, whose services would select it.
        app.kubernetes.io/name: raftlookupd-topics
      {{- include "raftlookupd.extraMetadata" (dict "root" . "indent" 6 "labels" $lookupd.topicsPodLabels "annotations" $lookupd.topicsPodAnnotations) }}
    spec:
      {{- include "raftlookupd.commandPod" . | nindent 6 }}
      containers:
        - name: apply
          command: [raftlookupd, apply, /topics/topics.json, --prune, --wait=4m{{ if $lookupd.topicsOnNsqds }}, --on-nsqds{{ end }}]
          {{- $endpoint := printf "%s-http.%s.svc:4161" $name .Release.Namespace }}
          {{- include "raftlookupd.commandContainer" (dict "root" . "endpoints" $endpoint) | nindent 10 }}
          volumeMounts:
            - name: topics
              mountPath: /topics
      volumes:
        - name: topics
          configMap:
            name: {{ $name }}-topics
{{- end }}
