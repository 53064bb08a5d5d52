{{- $lookupd := .Values.nsqlookupd -}}
# `helm test` passes if the cluster is healthy. The pod stays, so that you can read its log.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "raftlookupd.fullname" . }}-test
  labels:
    # Not those of the members, whose services would select it.
    app.kubernetes.io/name: raftlookupd-test
  {{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation" }}
  {{- $annotations := merge $hook ($lookupd.topicsPodAnnotations | default dict) }}
  {{- include "raftlookupd.extraMetadata" (dict "root" . "indent" 2 "labels" $lookupd.topicsPodLabels "annotations" $annotations) }}
spec:
  {{- include "raftlookupd.commandPod" . | nindent 2 }}
  containers:
    - name: status
      command: [raftlookupd, status]
      {{- include "raftlookupd.commandContainer" (dict "root" . "endpoints" (include "raftlookupd.endpoints" .)) | nindent 6 }}
