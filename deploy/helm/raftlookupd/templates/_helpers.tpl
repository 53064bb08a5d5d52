{{/* The name of the StatefulSet and of its headless service. NSQ's chart gives its nsqds addresses of this form. */}}
{{- define "raftlookupd.fullname" -}}
{{- $name := .Values.nsqlookupd.fullnameOverride | default (printf "%s-nsqlookupd" .Release.Name) -}}
{{- $name | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{/* Identifies the members. Cannot be changed later. */}}
{{- define "raftlookupd.selectorLabels" -}}
app.kubernetes.io/name: raftlookupd
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/*
A version as the value of a label, which cannot contain "+", has at most 63 characters, and ends with a letter or digit.
*/}}
{{- define "raftlookupd.labelValue" -}}
{{ . | replace "+" "_" | trunc 63 | trimAll "-_." | quote }}
{{- end }}

{{- define "raftlookupd.labels" -}}
{{ include "raftlookupd.selectorLabels" . }}
app.kubernetes.io/version: {{ include "raftlookupd.labelValue" .Chart.AppVersion }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ include "raftlookupd.labelValue" (printf "%s-%s" .Chart.Name .Chart.Version) }}
{{- end }}

{{/*
The user's labels and annotations, to follow the chart's own labels. Takes `root`, `indent`, and optionally the `labels` and
`annotations` of this object, which override the common ones. Labels that the chart sets are left out: selectors rely on them.
`reserved` lists further labels that the chart sets on this object.
*/}}
{{- define "raftlookupd.extraMetadata" -}}
{{- $labels := mergeOverwrite (dict) (.root.Values.commonLabels | default dict) (.labels | default dict) -}}
{{- range include "raftlookupd.labels" .root | fromYaml | keys | concat (.reserved | default list) -}}
{{- $labels = omit $labels . -}}
{{- end -}}
{{- with $labels -}}
{{- toYaml . | indent 2 | nindent $.indent -}}
{{- end -}}
{{- with mergeOverwrite (dict) (.root.Values.commonAnnotations | default dict) (.annotations | default dict) -}}
{{- dict "annotations" . | toYaml | nindent $.indent -}}
{{- end -}}
{{- end }}

{{/* name=host:port of every member. */}}
{{- define "raftlookupd.initialCluster" -}}
{{- $name := include "raftlookupd.fullname" . -}}
{{- $members := list -}}
{{- range until (int .Values.nsqlookupd.replicaCount) -}}
{{- $member := printf "%s-%d" $name . -}}
{{- $members = append $members (printf "%s=%s.%s.%s.svc:4162" $member $member $name $.Release.Namespace) -}}
{{- end -}}
{{- join "," $members -}}
{{- end }}

{{/* The names of the Secrets that are set. `helm upgrade --reuse-values` lacks values that the installed chart had not. */}}
{{- define "raftlookupd.secrets" -}}
{{- range $use, $secret := .Values.nsqlookupd.secrets }}
{{- with $secret }}
{{ $use }}: {{ . | quote }}
{{- end }}
{{- end }}
{{- end }}

{{/*
The value that extraArgs or extraEnv gives to a setting of a member, or nothing. As in the member, a flag overrides a variable.
A variable whose value the chart cannot read gives "unknown". Takes `root` and `flag`, without dashes.
*/}}
{{- define "raftlookupd.extraSetting" -}}
{{- $lookupd := .root.Values.nsqlookupd -}}
{{- $variable := printf "RAFTLOOKUPD_%s" (.flag | upper | replace "-" "_") -}}
{{- $value := "" -}}
{{- range $lookupd.extraEnv -}}
{{- if eq .name $variable }}{{ $value = .value | default "unknown" }}{{ end -}}
{{- end -}}
{{- $prefix := printf " --?%s[= ]" .flag -}}
{{- range regexFindAll (print $prefix "[^ ]+") (print " " (join " " $lookupd.extraArgs)) -1 -}}
{{- $value = regexReplaceAll $prefix . "" -}}
{{- end -}}
{{- $value -}}
{{- end }}

{{/* Fails unless the members have a cluster secret, peer TLS or exactly one allow-list. */}}
{{- define "raftlookupd.checkPeerGuard" -}}
{{- $peerAllow := .Values.nsqlookupd.peerAllow -}}
{{- $secrets := include "raftlookupd.secrets" . | fromYaml -}}
{{- $isGuarded := or $secrets.cluster $secrets.peerTls $peerAllow -}}
{{- range list "cluster-secret-file" "peer-tls-cert" "peer-allow" -}}
{{- $isGuarded = or $isGuarded (include "raftlookupd.extraSetting" (dict "root" $ "flag" .)) -}}
{{- end -}}
{{- if not $isGuarded -}}
{{- fail (include "raftlookupd.unguardedError" .) -}}
{{- end -}}
{{- if and $peerAllow (include "raftlookupd.extraSetting" (dict "root" . "flag" "peer-allow")) -}}
{{- fail "nsqlookupd.peerAllow is set, but extraArgs or extraEnv also has that list: remove one of the two" -}}
{{- end -}}
{{- end }}

{{/* The chart generates no secret, because a random value would change at each `helm template`. */}}
{{- define "raftlookupd.unguardedError" -}}
{{- $namespace := .Release.Namespace -}}
nothing guards the members' peer port, so any pod could take a member's place. Create a cluster secret:

  kubectl get namespace {{ $namespace }} || kubectl create namespace {{ $namespace }}
  kubectl create secret generic {{ .Release.Name }}-secret --namespace {{ $namespace }} --from-literal=secret=$(openssl rand -hex 32)

Then repeat your command with --set nsqlookupd.secrets.cluster={{ .Release.Name }}-secret
A running cluster refuses writes for about 45 seconds while it gets its first secret.
To use peer TLS or nsqlookupd.peerAllow instead, see "The peer port" in docs/kubernetes.md.
{{- end }}

{{/*
The members' environment: the chart's variables, and then extraEnv. An entry of extraEnv replaces the chart's variable of the
same name, because server-side apply refuses a variable that occurs twice. The settings here are not flags, so that a rollback
of only the image works: earlier releases ignore unknown variables.
*/}}
{{- define "raftlookupd.env" -}}
{{- $lookupd := .Values.nsqlookupd -}}
{{- $secrets := include "raftlookupd.secrets" . | fromYaml -}}
{{- $nsqdAck := include "raftlookupd.extraSetting" (dict "root" . "flag" "nsqd-ack") | default $lookupd.nsqdAck | default "receipt" -}}
{{- /* An empty value leaves the variable out, and a map is the source of its value. */ -}}
{{- $variables := dict
  "POD_NAME" (dict "fieldRef" (dict "fieldPath" "metadata.name"))
  "RAFTLOOKUPD_FAST_NSQD_START" (ternary "on" "" (ne $nsqdAck "receipt"))
  "RAFTLOOKUPD_NSQD_ACK" $lookupd.nsqdAck
  "RAFTLOOKUPD_NSQD_TLS_CERT" (ternary "/secrets/nsqd-tls/tls.crt" "" (hasKey $secrets "nsqdTls"))
  "RAFTLOOKUPD_NSQD_TLS_KEY" (ternary "/secrets/nsqd-tls/tls.key" "" (hasKey $secrets "nsqdTls"))
  "RAFTLOOKUPD_NSQD_TLS_ROOT_CA_FILE" (ternary "/secrets/nsqd-ca/ca.crt" "" (hasKey $secrets "nsqdCa"))
  "RAFTLOOKUPD_PEER_ALLOW" (join "," $lookupd.peerAllow)
  "RAFTLOOKUPD_REPAIR_ALLOW" (join "," $lookupd.repairAllow)
  "RAFTLOOKUPD_REPAIR_CHANNELS" (ternary "off" "" (eq (toString $lookupd.repairChannels) "false"))
-}}
{{- range $lookupd.extraEnv -}}
{{- $variables = omit $variables .name -}}
{{- end -}}
{{- $env := list -}}
{{- range $name, $value := $variables -}}
{{- if $value -}}
{{- $env = append $env (dict "name" $name (ternary "valueFrom" "value" (kindIs "map" $value)) $value) -}}
{{- end -}}
{{- end -}}
{{- concat $env ($lookupd.extraEnv | default list) | toYaml -}}
{{- end }}

{{/* Empty without a certificate. */}}
{{- define "raftlookupd.httpsPort" -}}
{{- if (include "raftlookupd.secrets" . | fromYaml).tls -}}
{{- .Values.nsqlookupd.httpsPort | default 4163 | int -}}
{{- end -}}
{{- end }}

{{/* Helm reads an unquoted tag such as 20261225 as a float, and would print it with an exponent. */}}
{{- define "raftlookupd.image" -}}
{{- $tag := .Values.image.tag | default .Chart.AppVersion -}}
{{- if and (kindIs "float64" $tag) (eq (float64 $tag) (floor $tag)) -}}
{{- $tag = int64 $tag -}}
{{- end -}}
{{- .Values.image.repository }}:{{ $tag -}}
{{- end }}

{{/* Not empty if nsqlookupd.enabled is false. NSQ's chart has this value, but this chart cannot honour it. */}}
{{- define "raftlookupd.disabled" -}}
{{- if eq (toString .Values.nsqlookupd.enabled) "false" -}}
nsqlookupd.enabled is false, but this chart always runs the members: remove the value, or uninstall the release
{{- end -}}
{{- end }}

{{/* host:port of the HTTP interface of every member. */}}
{{- define "raftlookupd.endpoints" -}}
{{- $name := include "raftlookupd.fullname" . -}}
{{- range until (int .Values.nsqlookupd.replicaCount) -}}
{{- if . }},{{ end }}{{ $name }}-{{ . }}.{{ $name }}.{{ $.Release.Namespace }}.svc:4161
{{- end -}}
{{- end }}

{{/* The spec of a pod that runs one command, apart from its containers and volumes. */}}
{{- define "raftlookupd.commandPod" -}}
{{- $lookupd := .Values.nsqlookupd -}}
restartPolicy: Never
{{- with .Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $lookupd.serviceAccountName }}
serviceAccountName: {{ . }}
{{- end }}
{{- with $lookupd.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
securityContext:
  {{- toYaml $lookupd.podSecurityContext | nindent 2 }}
{{- with $lookupd.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $lookupd.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with ($lookupd.affinity | default dict).nodeAffinity }}
# Not the members' anti-affinity, which could leave no node for this pod.
affinity:
  nodeAffinity:
    {{- toYaml . | nindent 4 }}
{{- end }}
{{- end }}

{{/* The container of such a pod, apart from its name and command. Takes `root` and `endpoints`. */}}
{{- define "raftlookupd.commandContainer" -}}
{{- $lookupd := .root.Values.nsqlookupd -}}
image: {{ include "raftlookupd.image" .root | quote }}
imagePullPolicy: {{ .root.Values.image.pullPolicy }}
env:
  - name: RAFTLOOKUPD_ENDPOINTS
    value: {{ .endpoints }}
  {{- with $lookupd.topicsTokenSecret }}
  - name: RAFTLOOKUPD_TOKEN
    valueFrom:
      secretKeyRef:
        name: {{ . }}
        key: token
  {{- end }}
resources:
  {{- toYaml $lookupd.resources | nindent 2 }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}
