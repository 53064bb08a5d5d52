# The keys are those of NSQ's chart where it has them. docs/kubernetes.md says what its values file must not have.

image:
  # Where you have pushed the image.
  repository: raftlookupd
  pullPolicy: IfNotPresent
  # Default: the chart's appVersion.
  tag:

imagePullSecrets: []

nsqlookupd:
  # Default: RELEASE-nsqlookupd, as in NSQ's chart. Pods and services are named after it.
  fullnameOverride:

  # Changing this later takes a second step: see docs/kubernetes.md.
  replicaCount: 3

  # Flags, such as --log-level=debug or --inactive-producer-timeout=1m.
  extraArgs: []

  # Names of Secrets in the release's namespace: see docs/kubernetes.md. Members use a changed Secret without a restart.
  secrets:
    # Has the key `secret`, which members prove to each other.
    cluster:
    # Has the key `auth.toml`, with the tokens of HTTP clients.
    tokens:
    # Has `tls.crt`, `tls.key` and `ca.crt`, for TLS between members.
    peerTls:
    # Has `tls.crt` and `tls.key`, for HTTPS, and for nsqds that use TLS.
    tls:

  # Open once secrets.tls is set.
  httpsPort: 4163

  # Topics with their channels, which exist before their first message, such as {orders: [billing], audit: []}. What is
  # removed from here is no longer kept; {} removes all. See docs/kubernetes.md.
  topics:
  # If there are tokens: a Secret whose key `token` has one with the scopes read and write.
  topicsTokenSecret:

  # With another policy, a new cluster never becomes ready: its members wait for each other.
  podManagementPolicy: Parallel

  persistence:
    # Without it, a member that is rescheduled gets its data from the others, and a restart of all members loses it.
    enabled: true
    size: 1Gi
    # "-" for the default class.
    storageClass: "-"
    accessModes:
      - ReadWriteOnce

  # A startup probe and a preStop hook that keep the quorum during rollouts and drains. They need `sh` in the image.
  quorumChecks: true
  # The longest time that a stopping pod waits for a member that is down.
  terminationGracePeriodSeconds: 600

  podDisruptionBudget:
    enabled: true

  # Only members may connect to the peer port, which has no authentication by default.
  networkPolicy:
    enabled: true

  podAnnotations: {}

  podSecurityContext:
    runAsNonRoot: true
    runAsUser: 1000
    runAsGroup: 1000
    fsGroup: 1000
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile:
      type: RuntimeDefault

  resources:
    requests:
      cpu: 100m
      memory: 128Mi

  priorityClassName:

  serviceAccountName:

  nodeSelector: {}

  tolerations: []

  # Default: one member on each node, if possible.
  affinity: {}

metrics:
  # For the Prometheus operator. Every member serves /metrics on its HTTP port in any case.
  serviceMonitor:
    enabled: false
    # Default: the release's namespace.
    namespace: ""
    interval: 15s
    scrapeTimeout: ""
    relabelings: []
    metricRelabelings: []
    # The labels by which your Prometheus selects ServiceMonitors.
    labels: {}
    honorLabels: false
