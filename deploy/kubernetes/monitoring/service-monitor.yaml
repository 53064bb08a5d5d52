apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: raftlookupd
  labels:
    app.kubernetes.io/name: raftlookupd
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: raftlookupd
    # Not the services of a Helm release in the same namespace.
    matchExpressions:
      - { key: app.kubernetes.io/managed-by, operator: NotIn, values: [Helm] }
  endpoints:
    - port: http
      interval: 15s
      # If anonymous clients may not read, name a Secret that holds a token with the scope read:
      #authorization:
      #  credentials: { name: raftlookupd-metrics, key: token }
      # The alerts expect one job for each cluster, whose name begins with raftlookupd.
      relabelings:
        - targetLabel: job
          replacement: raftlookupd
