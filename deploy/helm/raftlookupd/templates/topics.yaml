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
      restartPolicy: Never
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $lookupd.serviceAccountName }}
      serviceAccountName: {{ . }}
      {{- end }}
      {{- with $lookupd.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      securityContext:
        {{- toYaml $lookupd.podSecurityContext | nindent 8 }}
      {{- with $lookupd.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $lookupd.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with ($lookupd.affinity | default dict).nodeAffinity }}
      # Not the members' anti-affinity, which could leave no node for this pod.
      affinity:
        nodeAffinity:
          {{- toYaml . | nindent 10 }}
      {{- end }}
      containers:
        - name: apply
          image: {{ include "raftlookupd.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [raftlookupd, apply, /topics/topics.json, --prune, --wait=4m{{ if $lookupd.topicsOnNsqds }}, --on-nsqds{{ end }}]
          env:
            - name: RAFTLOOKUPD_ENDPOINTS
              value: {{ $name }}-http.{{ .Release.Namespace }}.svc:4161
            {{- with $lookupd.topicsTokenSecret }}
            - name: RAFTLOOKUPD_TOKEN
              valueFrom:
                secretKeyRef:
                  name: {{ . }}
                  key: token
            {{- end }}
          resources:
            {{- toYaml $lookupd.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - name: topics
              mountPath: /topics
      volumes:
        - name: topics
          configMap:
            name: {{ $name }}-topics
{{- end }}
