# Where NSQ's chart has the same setting, the key is the same. docs/kubernetes-migration.md lists the keys to remove.
# Give each cluster a Helm release of its own, because two copies of this chart in one release select each other's pods.

image:
  # Where you have pushed the image.
  repository: raftlookupd
  pullPolicy: IfNotPresent
  # Default: the chart's appVersion. Quote a tag such as "1.10", which YAML would read as the number 1.1.
  tag:

imagePullSecrets: []

# Added to every object and pod, but not to the volume claims, whose template cannot change. The chart's own labels, such as
# app.kubernetes.io/name, cannot be overridden here or in the labels of pods.
commonLabels: {}
commonAnnotations: {}

nsqlookupd:
  # Pods and services are named after this. Default: RELEASE-nsqlookupd. Never use the name of the nsqlookupds of NSQ's
  # release: its next upgrade would take the Service back, and the members would lose their DNS names. Use aliases instead.
  fullnameOverride:

  # Lets the members also respond at the names of the nsqlookupds of NSQ's chart. Follow
  # docs/kubernetes-migration.md.
  aliases:
    # The Service of those nsqlookupds, such as nsq-nsqlookupd. With it, each member gets a Service of its own.
    service:
    # The addresses of the members' own Services, in order. With them, the Nth member gets the Nth nsqlookupd's name.
    clusterIPs: []

  # Changing this later takes a second step: see "Scale" in docs/kubernetes.md.
  replicaCount: 3

  # When an nsqd gets OK: receipt or commit. Empty means receipt. With commit, the chart also sets --fast-nsqd-start.
  # See "When nsqd gets OK" in docs/behaviour.md.
  nsqdAck: ""

  # The members create the channels that nsqds lack, for which they connect to the nsqds' HTTP ports. With false, the
  # channels of a starting nsqd can miss messages. See docs/repairs.md.
  repairChannels: true
  # The networks of the nsqds' broadcast addresses, such as [10.244.0.0/16]. The members need them to adopt or check a
  # restarted pod of a StatefulSet, and for all repairs behind a service mesh or a proxy.
  repairAllow: []

  # Flags, such as --log-level=debug or --inactive-producer-timeout=1m.
  extraArgs: []

  # Environment variables for the members, in the format of a container's env and envFrom. An entry of extraEnv replaces the
  # chart's variable of the same name, but an entry of extraEnvFrom does not.
  extraEnv: []
  extraEnvFrom: []

  # Containers that run before and beside each member, for example to upload backups.
  initContainers: []
  extraContainers: []

  # More volumes for the members, for example for scheduled backups. They have the format of a pod's spec.
  extraVolumes: []
  extraVolumeMounts: []

  # Names of Secrets in the release's namespace. Members use a changed Secret without a restart. docs/security.md explains
  # the files.
  secrets:
    # Has the key `secret`, with which members authenticate each other. Required, unless you set peerTls or peerAllow.
    # If you add it to a running cluster, writes fail for about 45 seconds during the rollout, but lookups continue.
    cluster:
    # Has the key `auth.toml`, with the tokens of HTTP clients.
    tokens:
    # Has `tls.crt`, `tls.key` and `ca.crt`, for TLS between members. The certificate must cover the names of all members,
    # such as *.lookup-nsqlookupd.nsq.svc for the release lookup in the namespace nsq.
    peerTls:
    # Has `tls.crt` and `tls.key`, for HTTPS, and for nsqds that use TLS. The certificate must cover the members' names and
    # the host names that consumers use. For `kubectl port-forward`, it must also cover localhost.
    tls:
    # Has `ca.crt`, with which repairs verify nsqds that run with --tls-required.
    nsqdCa:
    # Has `tls.crt` and `tls.key`, for repairs of nsqds that require a client certificate.
    nsqdTls:

  # Used only if secrets.tls is set.
  httpsPort: 4163

  # Topics and channels to create before their first message, such as {orders: [billing], audit: []}. Names that you remove
  # from here are no longer declared, and {} removes all of them. To remove names, pass your whole values file and omit
  # --reuse-values, which merges the old names back in.
  topics:
  # Let the Job create the channels on nsqds that already have their topic, and fail unless it reaches every listed nsqd.
  # With repairChannels, the members create these channels in any case. The Job has no certificates, so this option does not
  # work if your nsqds require TLS and use a private CA.
  topicsOnNsqds: false
  # If you use tokens: a Secret whose key `token` holds a token with the scopes read and write. `helm test` uses it too.
  topicsTokenSecret:
  # For the pods of the Job and of `helm test`, for example to keep the sidecar of a service mesh out of them. With a sidecar
  # that never exits, these pods never complete, and Helm times out. Use native sidecars, or turn the injection off,
  # for example with the annotation `linkerd.io/inject: disabled` or the label `sidecar.istio.io/inject: "false"`.
  topicsPodLabels: {}
  topicsPodAnnotations: {}

  # With another policy, a new cluster never becomes ready: its members wait for each other.
  podManagementPolicy: Parallel

  persistence:
    # Without it, a member that is rescheduled gets its data from the others, and a restart of all members loses it.
    enabled: true
    # `helm upgrade` cannot change this, because Kubernetes refuses changes to the claim template of a StatefulSet.
    # To enlarge the volumes by hand (untested), patch each claim, which needs a class with `allowVolumeExpansion`. Then
    # delete the StatefulSet with `--cascade=orphan`, set the new size here, and upgrade.
    size: 1Gi
    # "-" for the default class. Most volumes are tied to one zone, and their member can then run only in that zone.
    # Prefer a class with `WaitForFirstConsumer`. To move a member to another zone, delete its claim and its pod while the
    # cluster is healthy.
    storageClass: "-"
    accessModes:
      - ReadWriteOnce

  # A startup probe and a preStop hook that keep the quorum during rollouts and drains. They need `sh` in the image, and
  # access to the other pods' HTTP ports. The liveness and readiness probes do not depend on a quorum.
  quorumChecks: true
  # The longest time that a stopping pod waits for a member that is down.
  terminationGracePeriodSeconds: 600

  podDisruptionBudget:
    enabled: true

  # The networks from which members may connect to each other. The chart renders only if this list, secrets.cluster or
  # secrets.peerTls guards the peer port. The same settings count in extraArgs and extraEnv, but the chart cannot see them in
  # extraEnvFrom or in a configuration file.
  #
  # Pods get new addresses, so the list cannot tell members from other pods. Without a secret or TLS, any pod in these networks
  # that reaches the peer port can take a member's place. Do without both only if your network plugin enforces network policies,
  # which flannel, for example, does not. networkPolicy then admits only members, and the list can be ["0.0.0.0/0", "::/0"].
  peerAllow: []

  # Admits only members to the peer port, if your network plugin enforces policies.
  networkPolicy:
    enabled: true
    # More ingress rules, in the format of a NetworkPolicy. If you admit the tunnel of a service mesh, such as port 15008 in
    # Istio's ambient mode, every pod in the mesh can reach the peer port, so do not rely on peerAllow alone.
    extraIngress: []

  # For the members' pods.
  podLabels: {}
  podAnnotations: {}

  # For the service that consumers use, and for the headless service that gives each member a name.
  serviceAnnotations: {}
  headlessServiceAnnotations: {}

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

  # The Job that applies the topics and `helm test` also use nodeSelector, tolerations and affinity.nodeAffinity.
  nodeSelector: {}

  tolerations: []

  # By default, the members prefer separate nodes and separate zones. Your own affinity replaces both preferences.
  affinity: {}

  # Stricter rules for spreading the members. A constraint without a labelSelector selects the members.
  topologySpreadConstraints: []

metrics:
  # For the Prometheus operator. Every member serves /metrics on its HTTP port in any case.
  serviceMonitor:
    enabled: false
    # Default: the release's namespace.
    namespace: ""
    interval: 15s
    scrapeTimeout: ""
    # If anonymous clients may not read: a Secret in the ServiceMonitor's namespace, whose key `token` has the scope read.
    # Prometheus sends the token over plain HTTP.
    tokenSecret: ""
    relabelings: []
    metricRelabelings: []
    # The labels by which your Prometheus selects ServiceMonitors.
    labels: {}
    honorLabels: false
