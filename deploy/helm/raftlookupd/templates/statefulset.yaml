{{- $lookupd := .Values.nsqlookupd -}}
{{- $name := include "raftlookupd.fullname" . -}}
{{- $secrets := include "raftlookupd.secrets" . | fromYaml -}}
{{- $https := include "raftlookupd.httpsPort" . -}}
{{- /* With --reuse-values, values are missing that the installed chart did not have. */ -}}
{{- $quorumChecks := ne (toString $lookupd.quorumChecks) "false" -}}
{{- if eq .Values.image.repository "nsqio/nsq" }}
{{- fail "image.repository is NSQ's image, which has no raftlookupd: set the one that you have pushed" }}
{{- end }}
{{- /* An installed release may already have this value, so an upgrade only warns, in NOTES.txt. */}}
{{- if and .Release.IsInstall (include "raftlookupd.disabled" .) }}
{{- fail (include "raftlookupd.disabled" .) }}
{{- end }}
{{- include "raftlookupd.checkPeerGuard" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "raftlookupd.labels" . | nindent 4 }}
  {{- include "raftlookupd.extraMetadata" (dict "root" . "indent" 2) }}
spec:
  replicas: {{ $lookupd.replicaCount }}
  serviceName: {{ $name }}
  podManagementPolicy: {{ $lookupd.podManagementPolicy }}
  {{- if not $quorumChecks }}
  # Time for a restarted member to catch up, and for its nsqds to reconnect, before the next one stops.
  minReadySeconds: 30
  {{- end }}
  selector:
    matchLabels:
      {{- include "raftlookupd.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "raftlookupd.selectorLabels" . | nindent 8 }}
        # The kustomize manifests exclude these pods by this label.
        app.kubernetes.io/managed-by: Helm
      {{- include "raftlookupd.extraMetadata" (dict "root" . "indent" 6 "labels" $lookupd.podLabels "annotations" $lookupd.podAnnotations) }}
    spec:
      terminationGracePeriodSeconds: {{ $lookupd.terminationGracePeriodSeconds | default 600 | int }}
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
      affinity:
        {{- if $lookupd.affinity }}
        {{- toYaml $lookupd.affinity | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "raftlookupd.selectorLabels" . | nindent 20 }}
            # Nodes without this label remain eligible.
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels:
                    {{- include "raftlookupd.selectorLabels" . | nindent 20 }}
        {{- end }}
      {{- with $lookupd.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- range . }}
        {{- list . | toYaml | nindent 8 }}
          {{- if not (hasKey . "labelSelector") }}
          labelSelector:
            matchLabels:
              {{- include "raftlookupd.selectorLabels" $ | nindent 14 }}
          {{- end }}
        {{- end }}
      {{- end }}
      {{- with $lookupd.initContainers }}
      initContainers:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: nsqlookupd
          image: {{ include "raftlookupd.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [raftlookupd]
          # Members find each other by names, because pods get new addresses.
          args:
            - --name=$(POD_NAME)
            - --broadcast-address=$(POD_NAME).{{ $name }}.{{ .Release.Namespace }}.svc
            - --initial-cluster={{ include "raftlookupd.initialCluster" . }}
            - --peer-address=0.0.0.0:4162
            - --data-path=/data
            {{- if $secrets.cluster }}
            - --cluster-secret-file=/secrets/cluster/secret
            {{- end }}
            {{- if $secrets.tokens }}
            - --auth-file=/secrets/tokens/auth.toml
            {{- end }}
            {{- if $secrets.peerTls }}
            - --peer-tls-cert=/secrets/peer-tls/tls.crt
            - --peer-tls-key=/secrets/peer-tls/tls.key
            - --peer-tls-root-ca-file=/secrets/peer-tls/ca.crt
            {{- end }}
            {{- if $https }}
            - --https-address=0.0.0.0:{{ $https }}
            - --tls-cert=/secrets/tls/tls.crt
            - --tls-key=/secrets/tls/tls.key
            {{- end }}
            {{- range $lookupd.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          env:
            {{- include "raftlookupd.env" . | nindent 12 }}
          {{- with $lookupd.extraEnvFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - name: tcp
              containerPort: 4160
            - name: http
              containerPort: 4161
            - name: peer
              containerPort: 4162
            {{- if $https }}
            - name: https
              containerPort: {{ $https }}
            {{- end }}
          {{- if $quorumChecks }}
          # These two scripts keep the quorum during rollouts and drains: see docs/kubernetes.md.
          startupProbe:
            exec:
              command:
                - sh
                - -c
                - |
                  # Succeeds when Kubernetes may count this member as available, and stop the next one.
                  service=${POD_NAME%-*}-http:4161
                  begin=$(date +%s)
                  others_serve() {
                    raftlookupd health --endpoint="$service" || { sleep 2 && raftlookupd health --endpoint="$service"; }
                  }
                  # If no other pod serves lookups, this one is needed at once.
                  while others_serve >/dev/null 2>&1; do
                    seconds=$(( $(date +%s) - begin ))
                    # DNS caches keep the pod's old address for up to 30 s, and other members refuse it meanwhile.
                    if [ "$seconds" -ge 35 ] && raftlookupd health --probe=sync; then break; fi
                    # The first member with a new secret has no quorum until the second one follows.
                    if [ "$seconds" -ge 90 ]; then break; fi
                    sleep 2
                  done
            periodSeconds: 2
            timeoutSeconds: 120
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    # A rollout does not wait for pods with lower numbers, so this does, until the grace period ends.
                    name=${POD_NAME%-*}
                    number=${POD_NAME##*-}
                    in_sync() { raftlookupd health --probe=sync --endpoint="$name-$1.$name:4161" >/dev/null 2>&1; }
                    lower_in_sync() { for n in $(seq 0 $(( number - 1 ))); do in_sync "$n" || return 1; done; }
                    # Time for the service to drop this pod, and for pods that are deleted together to see each other.
                    pause=3
                    last_in_sync=$(date +%s)
                    until lower_in_sync; do
                      # There is no quorum to protect if it is already lost, or if an uninstall has removed this pod's DNS name.
                      if in_sync "$number"; then last_in_sync=$(date +%s); fi
                      if [ $(( $(date +%s) - last_in_sync )) -ge 10 ]; then exit 0; fi
                      # DNS caches may keep the old address of a member that has just returned.
                      pause=30
                      sleep 2
                    done
                    sleep "$pause"
          {{- end }}
          livenessProbe:
            httpGet:
              path: /livez
              port: http
            timeoutSeconds: 5
            # A member that hangs does not get the pod's long grace period.
            terminationGracePeriodSeconds: 30
          # Ready without a quorum, too: lookups are then answered from local state.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            {{- toYaml $lookupd.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - name: data
              mountPath: /data
            # Profiles are written here.
            - name: tmp
              mountPath: /tmp
            {{- range $use, $secret := $secrets }}
            - name: {{ kebabcase $use }}
              mountPath: /secrets/{{ kebabcase $use }}
              readOnly: true
            {{- end }}
            {{- with $lookupd.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- with $lookupd.extraContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- if not $lookupd.persistence.enabled }}
        - name: data
          emptyDir: {}
        {{- end }}
        {{- range $use, $secret := $secrets }}
        - name: {{ kebabcase $use }}
          secret:
            secretName: {{ $secret }}
        {{- end }}
        {{- with $lookupd.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  {{- if $lookupd.persistence.enabled }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes:
          {{- toYaml $lookupd.persistence.accessModes | nindent 10 }}
        {{- if and $lookupd.persistence.storageClass (ne "-" $lookupd.persistence.storageClass) }}
        storageClassName: {{ $lookupd.persistence.storageClass }}
        {{- end }}
        resources:
          requests:
            storage: {{ $lookupd.persistence.size }}
  {{- end }}
