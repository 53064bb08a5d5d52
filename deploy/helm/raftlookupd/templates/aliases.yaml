{{- /*
Gives the members the DNS names of the nsqlookupds of NSQ's chart, so that nsqds and consumers can keep their addresses.

Those names belong to a headless Service that NSQ's release keeps, but another release can add an EndpointSlice to it. A
slice holds fixed IP addresses, and pods have none, so each member gets a Service. Their addresses are values, because Helm's
`lookup` returns nothing in `helm template`.
*/ -}}
{{- $name := include "raftlookupd.fullname" . -}}
{{- $aliases := .Values.nsqlookupd.aliases | default dict -}}
{{- $addresses := $aliases.clusterIPs | default list -}}
{{- $replicas := int .Values.nsqlookupd.replicaCount -}}
{{- if and $addresses (not $aliases.service) }}
{{- fail "nsqlookupd.aliases.clusterIPs requires nsqlookupd.aliases.service" }}
{{- end }}
{{- if gt (len $addresses) $replicas }}
{{- fail "nsqlookupd.aliases.clusterIPs has more addresses than there are members" }}
{{- end }}
{{- if eq (toString $aliases.service) $name }}
{{- fail "nsqlookupd.aliases.service is this release's own Service: name the one of NSQ's release, and remove fullnameOverride" }}
{{- end }}
{{- if $aliases.service }}
{{- range until $replicas }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ . }}
  labels:
    {{- include "raftlookupd.labels" $ | nindent 4 }}
    app.kubernetes.io/component: alias
  {{- include "raftlookupd.extraMetadata" (dict "root" $ "indent" 2 "reserved" (list "app.kubernetes.io/component")) }}
spec:
  {{- if lt . (len $addresses) }}
  clusterIP: {{ index $addresses . | quote }}
  {{- end }}
  # Like the member's own name, this one serves nsqds while the member is still starting.
  publishNotReadyAddresses: true
  selector:
    {{- include "raftlookupd.selectorLabels" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ . }}
  ports:
    - name: tcp
      port: 4160
      targetPort: tcp
    - name: http
      port: 4161
      targetPort: http
{{- end }}
{{- end }}
{{- if $addresses }}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: {{ $name }}-aliases
  labels:
    {{- include "raftlookupd.labels" . | nindent 4 }}
    kubernetes.io/service-name: {{ $aliases.service }}
    endpointslice.kubernetes.io/managed-by: raftlookupd
  {{- $reserved := list "kubernetes.io/service-name" "endpointslice.kubernetes.io/managed-by" }}
  {{- include "raftlookupd.extraMetadata" (dict "root" . "indent" 2 "reserved" $reserved) }}
addressType: {{ ternary "IPv6" "IPv4" (contains ":" (first $addresses)) }}
ports:
  - name: tcp
    port: 4160
  - name: http
    port: 4161
endpoints:
  {{- range $number, $address := $addresses }}
  - hostname: {{ $aliases.service }}-{{ $number }}
    addresses: [{{ $address | quote }}]
    conditions:
      ready: true
  {{- end }}
{{- end }}
